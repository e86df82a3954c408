"""Reads files of a volume, in the working directory, while the test replaces them."""

import io
import mmap
import os
import sys
import time

SIZE = 1 << 20


def wait_for(condition):
    while not condition():
        time.sleep(0.05)


def first_byte(name):
    try:
        with open(name, "rb", buffering=0) as file:
            return file.read(1)
    except FileNotFoundError:
        return None


def read_both():
    """Each argument is a name, and the size of the version that replaces it."""
    sizes = {name: int(size) for name, size in (argument.split("=") for argument in sys.argv[2:])}
    files = {name: io.FileIO(name) for name in sizes}
    maps = {name: mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) for name, file in files.items()}
    for file in files.values():
        assert file.read(4096) == b"a" * 4096
    print("opened", flush=True)
    wait_for(lambda: os.path.exists("/shared/replaced"))
    for name, size in sizes.items():
        # A link may be cached.
        if os.path.islink(name):
            wait_for(lambda name=name: first_byte(name) == b"b")
        with open(name, "rb") as new:
            assert new.read() == b"b" * size, name
            assert maps[name][:] == b"a" * SIZE, name
            assert os.fstat(files[name].fileno()).st_size == SIZE, name
            assert files[name].read() == b"a" * (SIZE - 4096), name
            assert mmap.mmap(new.fileno(), 0, prot=mmap.PROT_READ)[:] == b"b" * size, name
            assert os.stat(name).st_size == size, name


def read_many():
    """Version N of `state` repeats the byte N, and its size follows from N."""
    seen = set()
    while len(seen) < 20:
        with open("state", "rb") as file:
            data = file.read(100) + file.read()
        assert data == data[:1] * (100_000 * (data[0] % 3 + 1)), (len(data), set(data))
        seen.add(data[0])


{"both": read_both, "many": read_many}[sys.argv[1]]()
