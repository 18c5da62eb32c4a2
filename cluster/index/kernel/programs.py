"""The format of a program, which calculates one computed value. `../computing.py` writes it, `calculating.py` runs it.

A program is a header of three words, followed by steps in postfix order. A step has two words: an operation and its
argument. The argument of LOAD is an attribute id, that of CONSTANT a double, and that of COMPARE a mask of outcomes.
"""

# Indexes of the header words: the attribute that gets the result, the number of steps, and whether Python must help.
TARGET, STEPS, UNDECIDED, HEAD = range(4)

LOAD, CONSTANT, ABSOLUTE, ADD, SUBTRACT, MULTIPLY, DIVIDE, COMPARE = range(8)
LESS, SAME, GREATER = 1, 2, 4
