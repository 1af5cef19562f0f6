# the documentation as a web site: `make site` writes it to site/ (Zensical reads the format of MkDocs)
site_name: Federated GPT2
site_description: Train one language model on many machines, over ordinary internet connections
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
  - Guides:
      - Train a model:
          - Fine-tune on your text: fine-tune.md
          - Train on conversations: conversations.md
          - Fine-tune with LoRA: lora.md
          - Judge and improve your model: judge.md
          - Prepare a data set: data.md
          - Use GPUs, and find a model that fits: gpus.md
          - Load, export and score a model: models.md
      - Train together:
          - Train with friends: join.md
          - Train on data that stays at home: sites.md
          - Plan a run: planning.md
          - Pay and audits: pay.md
      - Operate a run:
          - Run a validator: run-a-validator.md
          - Run a miner: run-a-miner.md
          - Deploy: deploy.md
          - Run a subnet: subnet.md
          - Follow a leader, and take over: followers.md
      - Program and experiment:
          - Use it from Python: python.md
          - Simulate: simulation.md
          - Add a rule, optimizer or attack: extend.md
          - Write a miner: write-a-miner.md
      - Troubleshooting: troubleshooting.md
  - Explanations:
      - How a run works: architecture.md
      - Streaming DiLoCo: streaming.md
      - Aggregation: aggregation.md
      - Reliability: reliability.md
      - Threats: threats.md
      - What leaves a site: privacy.md
  - Reference:
      - Glossary: glossary.md
      - Results: results.md
      - Settings: settings.md
      - Python: python-reference.md
      - Failure reasons: reasons.md
      - Metrics: metrics.md
      - Protocol: protocol.md
      - Protocol between validators: protocol-followers.md
      - Data scheme: data-scheme.md
