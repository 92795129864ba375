"""The spot checks, and the jobs that they leave waiting."""

from chaos.history import History, group
from chaos.rules.base import Cases, case, rule


@rule("complete rounds, if each check had one", minimum=1, under_fault=0)
def spot_checks(h: History) -> Cases:
    """Each spot check got the documented answers"""
    complete = []
    for each in h.events["spot_check"]:
        yield case(not each.never, f"{each.name} waited in vain until {each.never}")
        # After a crash of the server, an operator's call may be repeated, and then has another answer.
        for found in each.findings:
            if not h.causes.hit_the_database(each.start, found["at"]):
                yield case(found["holds"], f"{each.name}: {found['what']}: {found['got']}, not {found['wanted']}")
        if each.is_complete and not h.causes.hit_the_database(each.start, each.at):
            complete.append(each)
    if group(complete, lambda each: each.name).keys() >= set(h.setup.spot_checks):
        yield from (case(True, "", (each.start, each.at)) for each in complete)


@rule("waits that lasted until all queues were empty")
def long_waits(h: History) -> Cases:
    """No job started during an hour's delay, backoff, sleep, debounce, pause or rate limit"""
    end = h.events["finish"][0].at
    for each in (each for each in h.events["held"] if each.at + each.seconds > end):
        claims = {id: h.spot_jobs[id].claimed_at for id, _ in each.claims if id in h.spot_jobs}
        yield case(len(claims) == len(each.claims), f"a job that waited for {each.why} is gone")
        started = [id for id, before in each.claims if (claims.get(id) or 0) > (before or 0) + 0.001]
        yield case(len(started) <= each.allowed, f"the jobs {started} started despite {each.why}", (each.at, end))


RULES = (spot_checks, long_waits)
