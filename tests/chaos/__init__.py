"""`make chaos`: a mixed workload under random faults, judged by an independent checker. See docs/is-it-for-me/chaos.md.

run.py        the phases of a run                  config.py     the workload's numbers
workload.py   declares the application             handlers.py   its handlers, and tables.py its tables
traffic.py    what each feature enqueues           scenarios.py  timed sequences, such as a pause and its end
spot_jobs.py  the jobs of spot checks             spot_checks.py  stories with one right answer
producer.py   sends a request, and logs it         witness.py    what a worker logs about itself
fleet.py      the workers, and their faults        worker.py     the entry point of a worker
network.py    the proxies, and their faults        aims.py       faults at fault points and statements
targets.py    the databases, and how to add one    clusters/     the targets that fail over
faults.py     decides when each fault happens      effects.py    writes the effects log
snapshot.py   copies the tables at the end         history.py    reads the log and the copy
causes.py     what can explain a lost lease        rules/        the rules, a module for each topic
checker.py    applies the rules                    report.py     writes report.html
probe.py      measures stalls, outside of the workers
celery/       the workload of `--celery`, with its own workers and rules

A new feature gets jobs in workload.py, a function in traffic.py or scenarios.py, and a module in rules/ that
checker.py lists. A promise that faults don't threaten needs only a function in spot_checks.py.
Add statements that must commit together to aims.py, and tables that a rule reads to snapshot.py.
"""
