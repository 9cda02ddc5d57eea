"""What needs a backend behind torch's dispatcher. The cases: cases_dispatcher.py."""


def test_case(run, each_case):
    run(2, "cases_dispatcher", each_case, timeout=200)
