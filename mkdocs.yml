# the documentation as a web site: `make site` writes it to site/ (Zensical reads the format of MkDocs)
site_name: Federated GPT2
site_description: Train one GPT-2 on everybody's machines, strangers' machines included
docs_dir: docs
site_dir: site
strict: true
use_directory_urls: false # so that the pages also work as files
theme:
  name: material
  font: false # no requests to other servers
  icon:
    logo: material/lan
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Dark colours}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Light colours}
  features: [navigation.sections, navigation.top, navigation.footer, content.code.copy, search.highlight, toc.follow]
plugins: [search]
markdown_extensions: [admonition, attr_list, tables, pymdownx.superfences, pymdownx.highlight, {toc: {permalink: true}}]
nav:
  - Start: index.md
  - Tutorial: tutorial.md
  - How to:
      - Fine-tune on your text: fine-tune.md
      - Fine-tune with LoRA: lora.md
      - Train with friends: join.md
      - Get the base model to friends: base-models.md
      - Run a validator: run-a-validator.md
      - Run a miner: run-a-miner.md
      - Use your own text: data.md
      - Train on conversations: conversations.md
      - Load, export and score a model: models.md
      - Plan a run: planning.md
      - Use GPUs: gpus.md
      - Run a subnet: subnet.md
      - Follow a leader: followers.md
      - Let a follower take over: takeover.md
      - Deploy: deploy.md
      - Work with earlier releases: upgrading.md
      - Use it from Python: python.md
      - Simulate: simulation.md
      - Extend it: extend.md
      - Write a miner: write-a-miner.md
      - Troubleshooting: troubleshooting.md
  - How it works:
      - Aggregation: aggregation.md
      - Ranking: ranking.md
      - Optimizers: optimizers.md
      - Reliability: reliability.md
      - Threats: threats.md
  - Results: results.md
  - Reference:
      - Settings: settings.md
      - Python: python-reference.md
      - Failure reasons: reasons.md
      - Metrics: metrics.md
      - Protocol: protocol.md
      - Protocol between validators: protocol-followers.md
      - Data scheme: data-scheme.md
