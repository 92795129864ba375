"""`make chaos`: a mixed workload under random faults, judged by an independent checker. See docs/chaos.md.

run.py        the phases of a run              targets.py    the databases, and how to add one
workload.py   the application                  producer.py   enqueues its jobs
fleet.py      the workers, and their faults    worker.py     the entry point of a worker
network.py    the proxies, and their faults    faults.py     decides when each fault happens
effects.py    writes the effects log           snapshot.py   copies the tables at the end
history.py    reads the log and the copy       checker.py    the rules
report.py     writes report.html               clusters/     the targets that fail over
"""
