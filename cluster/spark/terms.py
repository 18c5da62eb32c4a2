"""Translates the computed values of filters (`cluster/language/terms.py`) into Spark SQL with the same results.

A value's type is known only per row, so a value is a struct with the fields of _FIELDS. Those of other types are null,
and an integer has both `n` and `i`. No expression can fail, whether or not Spark is in ANSI mode.
"""

from cluster.language import expression as nodes
from cluster.language.tree import INTEGER_HIGHEST, INTEGER_LOWEST
from cluster.spark.attributes import literal

_FIELDS = {"n": "double", "i": "decimal(20,0)", "s": "string", "b": "boolean", "is_null": "boolean"}
_NAMES = "concat(map_keys(numbers), map_keys(integers), map_keys(strings), map_keys(flags), nulls)"


def value_sql(node: nodes.Node) -> str:
    """Return the struct of an expression. Inside `each_sql`, the variable `element` is the name of a list's element."""
    upwards = list(nodes.walk(node))[::-1]
    leaves, steps = ([one for one in upwards if bool(nodes.children(one)) is is_step] for is_step in (False, True))
    if not steps:
        return _leaf(node)
    # Each step appends its result to an array that starts with the leaves. Nested SQL would repeat each operand, and so
    # grow exponentially. Nested lambdas would exceed the 100 passes of Spark's analyser.
    places = {id(one): place for place, one in enumerate(leaves + steps)}
    codes: dict[str, int] = {}
    program = []
    for step in steps:
        operands = [places[id(one)] for one in nodes.children(step)]
        program.append(f"array({codes.setdefault(_operation(step), len(codes))}, {operands[0]}, {operands[-1]})")
    cases = " ".join(f"WHEN {code} THEN {sql}" for sql, code in codes.items())
    result = f"zip_with(array(known[step[1]]), array(known[step[2]]), (x, y) -> CASE step[0] {cases} END)"
    start = f"array({', '.join(map(_leaf, leaves))})"
    return f"element_at(aggregate(array({', '.join(program)}), {start}, (known, step) -> concat(known, {result})), -1)"


def each_sql(path: str, node: nodes.Node) -> str:
    """Return an array with the value of an expression for each element of a list."""
    return f"transform(filter({_NAMES}, one -> {is_element_sql('one', path)}), element -> {value_sql(node)})"


def is_element_sql(name: str, path: str) -> str:
    return f"{name} RLIKE " + literal(rf"\A(?:{nodes.path_pattern(path).pattern})\z")


def _struct(**given: str) -> str:
    fields = (f"'{name}', CAST({given.get(name, 'NULL')} AS {kind})" for name, kind in _FIELDS.items())
    return f"named_struct({', '.join(fields)})"


def _leaf(node: nodes.Node) -> str:
    match node:
        case nodes.Constant(str(text)):
            return _struct(s=literal(text))
        case nodes.Constant(bool(flag)):
            return _struct(b=str(flag))
        case nodes.Constant(number):
            return _struct(n=f"'{float(number)!r}'", i=f"'{number}'" if type(number) is int else "NULL")
    name = literal(node.name) if isinstance(node, nodes.PresentValue) else "element"
    n, i, s, b = (f"{column}[{name}]" for column in ("numbers", "integers", "strings", "flags"))
    is_null = f"IF(array_contains(nulls, {name}), true, NULL)"
    return _struct(n=f"coalesce({n}, double({i}))", i=i, s=s, b=b, is_null=is_null)


def _operation(node: nodes.Node) -> str:
    """Return a node's result for the operands `x` and `y`."""
    if isinstance(node, nodes.Lowered):
        return _struct(s="lower(x.s)")
    if isinstance(node, nodes.Absolute):
        return _struct(n="abs(x.n)", i="abs(x.i)")
    assert isinstance(node, nodes.Arithmetic | nodes.Compared), node
    return (_compared if isinstance(node, nodes.Compared) else _calculated)(node.operator)


def _compared(sign: str) -> str:
    # An integer may differ from the double that it rounds to. That double is whole, but a cast would keep 17 digits.
    x, y = (f"coalesce({v}.i, CAST(bigint({v}.n / 4096) AS decimal(20,0)) * 4096 + bigint({v}.n % 4096))" for v in "xy")
    numbers = f"IF(x.n = y.n AND isnotnull(coalesce(x.i, y.i)), {x} {sign} {y}, x.n {sign} y.n)"
    return _struct(b=f"coalesce({numbers}, x.s {sign} y.s, {f'x.b {sign} y.b' if sign in ('==', '!=') else 'NULL'})")


def _calculated(sign: str) -> str:
    """Return `x sign y`. The result for two integers is rounded only once, which matters beyond 2**53."""
    rounded = f"x.n {sign} {'IF(y.n = 0, NULL, y.n)' if sign == '/' else 'y.n'}"
    finite = f"IF(abs({rounded}) < double('inf'), {rounded}, NULL)"
    if sign == "/":
        is_large = f"isnotnull(x.i) AND y.i != 0 AND greatest(abs(x.n), abs(y.n)) >= {2**53}"
        return _struct(n=f"IF({is_large}, {_quotient()}, {finite})")
    exact = f"x.i {sign} y.i"
    fitting = f"IF({exact} BETWEEN {INTEGER_LOWEST} AND {INTEGER_HIGHEST}, {exact}, NULL)"
    result = _struct(n=f"coalesce(double({exact}), {finite})", i=fitting)
    if sign != "*":
        return result
    # A product can have 39 digits, one more than a decimal, so its last digit is computed apart.
    a, b = "abs(x.i)", "abs(y.i)"
    digits = f"concat({a} * ({b} div 10) + {_whole(f'({a} * ({b} % 10))', '10')}, {a} * ({b} % 10) % 10)"
    return f"IF(abs(double(x.i) * y.i) > 1e37, {_struct(n=f'signum(x.n * y.n) * double({digits})')}, {result})"


def _quotient() -> str:
    """Divide two integers by long division. 72 decimals determine the nearest double, also at a tie."""
    rest, divisor = "abs(x.i)", "abs(y.i)"
    digits = [_whole(rest, divisor), "'.'"]
    for _ in range(4):
        rest = f"({rest} % {divisor} * {10**18})"
        digits.append(f"lpad({rest} div {divisor}, 18, '0')")
    return f"signum(x.n * y.n) * double(concat({', '.join(digits)}))"


def _whole(dividend: str, divisor: str) -> str:
    """Divide and round down. Spark's `div` overflows at 2**63."""
    return f"CAST(({dividend} - {dividend} % {divisor}) / {divisor} AS decimal(20,0))"
