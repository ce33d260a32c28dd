"""The programs that the importable release can run.

New programs are added here and not in `programs.py`. Any edit of that file gives its classes another code hash, and the
nodes of 1.1 that were killed then refuse their logs.
"""

from tests.releases import programs

HAS_1_2 = not programs.VERSION.startswith(("0.", "1.0.", "1.1."))
HAS_1_3 = HAS_1_2 and not programs.VERSION.startswith("1.2.")
HAS_1_4 = HAS_1_3 and not programs.VERSION.startswith("1.3.")
HAS_1_5 = HAS_1_4 and not programs.VERSION.startswith("1.4.")
HAS_1_6 = HAS_1_5 and not programs.VERSION.startswith("1.5.")
HAS_1_7 = HAS_1_6 and not programs.VERSION.startswith("1.6.")
HAS_1_8 = HAS_1_7 and not programs.VERSION.startswith("1.7.")
HAS_2_0 = HAS_1_8 and not programs.VERSION.startswith("1.8.")

PROGRAMS = dict(programs.PROGRAMS)
if HAS_1_2:
    from tests.releases import programs_1_2

    PROGRAMS |= programs_1_2.PROGRAMS
if HAS_1_3:
    from tests.releases import programs_1_3

    PROGRAMS |= programs_1_3.PROGRAMS
if HAS_1_4:
    from tests.releases import programs_1_4

    PROGRAMS |= programs_1_4.PROGRAMS
if HAS_1_5:
    from tests.releases import programs_1_5

    PROGRAMS |= programs_1_5.PROGRAMS
if HAS_1_6:
    from tests.releases import programs_1_6

    PROGRAMS |= programs_1_6.PROGRAMS
if HAS_1_7:
    from tests.releases import programs_1_7

    PROGRAMS |= programs_1_7.PROGRAMS
if HAS_1_8:
    from tests.releases import programs_1_8

    PROGRAMS |= programs_1_8.PROGRAMS
if HAS_2_0:
    from tests.releases import programs_2_0

    PROGRAMS |= programs_2_0.PROGRAMS
