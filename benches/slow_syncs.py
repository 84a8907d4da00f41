"""Gives the programs that start afterwards the syncs of a cloud disk."""

import os
import subprocess

SLOW_SYNC = """
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int file) { usleep(DELAY); return syscall(SYS_fdatasync, file); }
"""


def delay_syncs(directory: str, milliseconds: float) -> None:
    library = f"{directory}/delay.so"
    command = ["cc", "-shared", "-fPIC", f"-DDELAY={round(milliseconds * 1000)}", "-o", library, "-xc", "-"]
    subprocess.run(command, input=SLOW_SYNC, text=True, check=True)
    os.environ["LD_PRELOAD"] = library
