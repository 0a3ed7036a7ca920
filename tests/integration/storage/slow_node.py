"""Run the CLI as if the history were long: the batches are small, and the node hangs after it has copied 300 rows."""

import itertools
import threading

from agentworld_cli import main
from agentworld_node.ledger import copy_job

split_content, count = copy_job.split_content, itertools.count()


def hang_eventually(*row):
    if next(count) == 300:
        print("hanging", flush=True)
        threading.Event().wait()
    return split_content(*row)


if __name__ == "__main__":
    copy_job.BATCH_ROWS, copy_job.split_content = 100, hang_eventually
    main()
