# The documentation site: `make site` builds it into site/.
site_name: raFLoRA
site_description: Federated LoRA fine-tuning across sites with heterogeneous GPUs
use_directory_urls: false  # the pages also open from disk
exclude_docs: |
  *.py
  __pycache__/
not_in_nav: |
  decisions/0*.md
extra_css: [site.css]
hooks: [docs/site_hooks.py]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # no requests to other hosts
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, search.highlight, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: google
            filters: ["!^_"]
            members_order: source
            separate_signature: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Home: index.md
  - Tutorials:
      - Fine-tune DistilBERT: tutorials/text-classification.md
      - Fine-tune and serve a chat model: tutorials/chat-model.md
      - Operate a local federation: tutorials/local-federation.md
      - Examples:  # site_hooks.py adds these pages
          - Text classification: repository/examples/text-classification/README.md
          - Four pretrained tasks: repository/examples/pretrained/README.md
          - GSM8K with LLaMA: repository/examples/gsm8k-llama/README.md
          - CIFAR-100 with ViT: repository/examples/vit-cifar100/README.md
          - Custom training scripts: repository/examples/own-code/README.md
          - Flower: repository/examples/flower/README.md
          - NVIDIA FLARE: repository/examples/nvflare/README.md
          - Edge GPUs: repository/examples/edge/README.md
          - Slurm: repository/examples/slurm/README.md
          - Kubernetes: repository/examples/kubernetes/README.md
  - How-to guides:
      - Set up:
          - Install: how-to/install.md
          - how-to/run-a-federation.md
          - how-to/join-a-federation.md
          - how-to/networks.md
          - Offline sites: how-to/offline.md
      - Train:
          - Data and models: how-to/data-and-models.md
          - From a table to a model: how-to/table-to-model.md
          - Language models: how-to/language-models.md
          - Vision-language models: how-to/vision-language.md
          - NER, multi-label, regression, seq2seq, speech and DPO: how-to/tasks.md
          - Warm start: how-to/warm-start.md
          - how-to/ranks.md
          - Supported devices: how-to/devices.md
          - GPU memory and QLoRA: how-to/gpu-memory.md
          - Multi-GPU training: how-to/multi-gpu.md
          - GPU time-sharing: how-to/gpu-sharing.md
          - Slow sites and time limits: how-to/slow-sites.md
          - Python and custom training: how-to/python.md
      - Evaluate and deploy:
          - how-to/evaluation.md
          - how-to/metrics.md
          - Personalization: how-to/personalization.md
          - A task or facts: how-to/facts.md
          - Forgetting and replay: how-to/forgetting.md
          - Export and serving: how-to/export.md
          - llama.cpp and Ollama: how-to/llama-cpp.md
          - Predictions: how-to/predict.md
      - Privacy and security:
          - how-to/secure-aggregation.md
          - Differential privacy: how-to/differential-privacy.md
          - DP-SGD: how-to/dp-sgd.md
          - how-to/site-policy.md
          - Access control: how-to/access-control.md
          - Replace names and numbers: how-to/deidentify.md
          - Evidence and leakage tests: how-to/data-protection.md
      - Operate:
          - Monitoring: how-to/monitoring.md
          - Operations: how-to/operations.md
          - how-to/troubleshooting.md
          - how-to/backup.md
          - how-to/upgrade.md
          - Failover: how-to/failover.md
          - Object store: how-to/object-store.md
      - Simulate:
          - Simulation: how-to/simulation.md
          - Ray: how-to/ray.md
          - Datasets: how-to/datasets.md
  - Reference:
      - Command line: reference/cli.md
      - Settings: reference/configuration.md
      - reference/data-formats.md
      - reference/reports.md
      - Data egress: reference/data-egress.md
      - reference/privacy-accounting.md
      - Python API: reference/python-api.md
      - gRPC API: reference/grpc.md
      - reference/aggregation.md
      - reference/recipes.md
      - reference/round-planning.md
      - reference/protocol.md
      - Status and dashboard: reference/status.md
      - Estimates of a plan: reference/plan.md
      - Limits and quotas: reference/limits.md
      - reference/chat-templates.md
      - reference/vision-language-formats.md
      - reference/accelerate.md
      - reference/it-department.md
      - reference/glossary.md
  - Explanation:
      - Method: explanation/method.md
      - Closed-form head: explanation/closed-form-head.md
      - Private federations: explanation/private-federations.md
      - Results: explanation/results.md
      - Performance: explanation/performance.md
      - Comparison with other systems: explanation/comparison.md
      - Threat model: explanation/security.md
      - Reliability: explanation/reliability.md
      - explanation/architecture.md
      - decisions/README.md
