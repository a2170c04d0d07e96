"""Benchmarks and load tests. Run one with `python -m benchmarks.NAME`; its docstring describes the setup.

    aggregation/       speed, error and memory of aggregation                        make bench
    transfer/          uploads and downloads, compared with raw TCP                  make bench
    rounds/            round latency without training, compared with Flower          make bench
    rivals/            aggregation in Flower, NVIDIA FLARE and chorus                make bench, bench-rivals
    clients/           simulation throughput, compared with Flower and pfl-research
    load/              load tests, scalability and a soak test                       make load, load-growth, soak
    store_line.py      rounds with PostgreSQL, an object store and a slow link
    worker_step.py     a training step, compared with a bare PEFT loop               make bench-worker
    worker_round.py    the overhead of a round beyond training                       make bench-round
    own_round.py       a custom training script, compared with `raflora worker`
    whole_adapter.py   the cost of the full adapter download
    core.py            the cost of the core matrix
    frozen_part.py     the speedup from caching the activations of frozen layers
    predict.py         predictions, compared with transformers.pipeline
    masked_sums.py     the cost of secure aggregation
    broken_site.py     the effect of update clipping on honest and faulty sites
    leakage.py         what the default leaks on the real sources
    update_reader.py   which names can be listed from a site's update
    identifiers.py     what `raflora deidentify` finds
    yardstick/         the default beside tuned FedAvg and pooled training, on public tasks
    facts.py           right answers on a site's own and on the other sites' facts (invented_facts.py)
    whole_way.py       the time and memory of every command, beside plain_libraries.py
    real_federation.py  a federation of processes, as its users run it, for these two
    private_language.py  what a privacy budget and replaced identifiers cost a language model (real_sources.py)
    testbed*.py        the small language model, the sites and the runs of these benchmarks
    bleu.py            BLEU of a simulated federation on E2E
    own_voice.py       whether each site gets its own sign-off from the shared adapter
    large_model.py     what a rank-4 site needs for a 3B or 8B model
    gpu_memory.py      GPU memory with offloading, compared with `raflora plan`      make bench-memory
    theorem/           a numerical check of the paper's Theorem 4.4                  make theorem
    *_picture.py       plots for the documentation                                   make picture
    page_tables.py     the layout of the generated tables in README.md

Shared code is in common/: `stand_in.py` (workers without a model), `processes.py` (coordinators and other
subprocesses), `turns.py` (interleaved timing), `usage.py` (memory, file descriptors, CPU) and `report.py` (output).
"""
