"""A worker process that does next to nothing."""

from benchmarks.bench.worker import serve


def fails():
    raise RuntimeError("the last word")


def prints():
    print("not an answer")  # noqa: T201


if __name__ == "__main__":
    serve({"double": lambda value: 2 * value, "fails": fails, "prints": prints})
