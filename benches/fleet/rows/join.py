"""An empty node joins the large cluster, and is killed while it receives the Raft snapshot."""

from launcher.processes import Failure, Servers, until

from ..bench import Bench
from ..report import Result

# It stays, as the first follower of the later rows.
NEW = 2


def run(bench: Bench, result: Result) -> None:
    site = bench.loaded()
    cluster, leader = site.cluster, site.cluster.leader()
    size = cluster.state_bytes(leader)
    before = {it: cluster.metric(leader, f"snapshot_{it}_bytes_total") for it in ("sent", "reused")}

    def transferred(how: str) -> float:
        return cluster.metric(leader, f"snapshot_{how}_bytes_total") - before[how]

    cluster.start(NEW)
    command = Servers()
    with bench.measure(cluster, result.costs, "Send a file's metadata", site.dataset.files) as cost:
        words = ("raft", "add", cluster.url, NEW, cluster.address(NEW))
        adding = command.start("join", cluster.program, *words)
        bench.cleanup.callback(adding.kill)

        def is_due() -> bool:
            return transferred("sent") > size / 3 or adding.poll() is not None

        until(is_due, "a third of the snapshot", 300, every=0.05)
        cluster.kill(NEW)
        interrupted = transferred("sent")
        cluster.start(NEW)
        if adding.wait():
            command.check()
        cluster.catch_up()
    sent, reused = transferred("sent"), transferred("reused")
    result.figures = {
        "Size of the state, MB": size / 1e6,
        "Sent before the interruption, MB": interrupted / 1e6,
        "Sent in total, MB": sent / 1e6,
        "Verified instead of sent again, MB": reused / 1e6,
    }
    cluster.verify_replicas()
    if not 0 < interrupted < sent:
        raise Failure("the node joined without a transfer to interrupt; use a larger volume")
    measured = f"Joined in {cost.seconds:.0f} s, with {reused / 1e6:,.0f} of"
    result.judge(reused >= 0.9 * interrupted, f"{measured} {interrupted / 1e6:,.0f} MB reused")
