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
  - One machine:
      - Fine-tune: fine-tune.md
      - Your data: data.md
      - Conversations: conversations.md
      - Kept records: kept-records.md
      - LoRA: lora.md
      - GPUs: gpus.md
      - Judge a model: judge.md
      - Load and export: models.md
  - Together:
      - Friends: join.md
      - Sites: sites.md
      - Run a validator: run-a-validator.md
      - Run a miner: run-a-miner.md
      - Deploy: deploy.md
      - Subnets: subnet.md
      - Followers: followers.md
  - Python and your own code:
      - Python: python.md
      - Simulate: simulation.md
      - Your own code: extend.md
      - Write a miner: write-a-miner.md
  - Troubleshooting:
      - Common problems: troubleshooting.md
      - Failure reasons: reasons.md
  - Explanations:
      - How a run works: architecture.md
      - Pay: pay.md
      - Who sees what: threats.md
      - What leaves a site: privacy.md
      - Results: results.md
  - Reference:
      - Glossary: glossary.md
      - Settings: settings.md
      - Python: python-reference.md
      - Protocol: protocol.md
      - Data scheme: data-scheme.md
