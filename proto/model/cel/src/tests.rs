//! Tests of CEL expressions that evaluate to true, that fail, and that exceed a limit.

use crate::{Budget, Patterns, Program};

fn run(source: &str) -> Result<bool, String> {
    let program = Program::parse(source).map_err(|error| error.to_string())?;
    program
        .check(&[], &mut Patterns::default())
        .map_err(|error| error.to_string())?;
    let value = program.evaluate(&[], &mut Budget::default());
    value
        .and_then(|value| value.truth())
        .map_err(|why| why.to_string())
}

#[test]
fn true_expressions_evaluate_to_true() {
    // Each line is one expression.
    let all = r#"1 + 2 * 3 == 7 && 7 % 4 == 3 && -(1 + 1) < 1.5 && 2u > 1 && 'a' + 'b' == 'ab' && size('é') == 1
        (1 / 0 == 1 || true) && ![0, 1].all(x, 1 / x == 5) && [0, 1].exists(x, 1 / x == 1)
        [1, 2].exists_one(x, x > 1) && ![2, 2].exists_one(x, x > 1) && {'a': 1}.all(k, k == 'a')
        [1, 2].map(x, x * 2) == [2, 4] && [1, 2].filter(x, x > 1) == [2] && [1, 2].map(x, x > 1, 0) == [0]
        [5].all(i, v, i == 0 && v == 5) && {'a': 1}.transformMap(k, v, v + 1) == {'a': 2} && [7, 8].transformList(i, v, i > 0, v) == [8]
        {'a': 1}.?b.orValue(2) == 2 && ![1][?3].hasValue() && [?optional.none(), 1] == [1] && has({'a': 1}.a)
        optional.of(1).optMap(x, x + 1).value() == 2 && optional.ofNonZeroValue('').or(optional.of('a')) == optional.of('a')
        type(1) == int && type('') != int && type(duration('1s')) == google.protobuf.Duration && ['a'].all(type, type == 'a')
        int('3') == 3 && string(3) == '3' && string(true) == 'true' && double(1) == 1.0 && bool('true') && bytes('a') == b'a' && uint(1) == 1u
        timestamp('2020-01-01T00:00:00Z') + duration('1.5h') == timestamp('2020-01-01T02:30:00+01:00') && duration('1h1m').getMinutes() == 61
        timestamp('2020-01-01T00:00:00Z').getHours('+02:00') == 2 && string(duration('1m')) == '60s'
        'a,b'.split(',').join('-').upperAscii() == 'A-B' && ' a'.trim().replace('a', 'bc').substring(1) == 'c' && 'éa'.indexOf('a') == 1
        '%s is %d'.format(['a', 1]) == 'a is 1' && strings.quote('a') == '"a"' && 'abc'.startsWith('a') && 'abc'.endsWith('c') && 'abc'.contains('b')
        'a12b3'.find('[0-9]+') == '12' && 'a12b3'.findAll(r'\d+') == ['12', '3'] && 'aa'.findAll('a', 1) == ['a'] && !'é'.matches('^\\w' + '$')
        [1, 2].isSorted() && [1, 2].sum() == 3 && [2, 1].min() == 1 && [1, 2].max() == 2 && [1, 1].lastIndexOf(1) == 1 && [1].indexOf(2) == -1
        [[2], [1, 2]].flatten().distinct().sort() == [1, 2] && lists.range(3).sortBy(x, -x).slice(0, 2).reverse() == [1] + [2]
        sets.contains([1, 2], [2]) && sets.equivalent([1, 1], [1]) && !sets.intersects([1], [2]) && 1 in [1] && 'a' in {'a': 1}
        url('https://u@[::1]:443/a b?k=1&k=2').getPort() == '443' && url('https://[::1]').getHostname() == '::1' && !isURL('e.com') && !isURL('https://a:b:c/')
        url('/a b').getEscapedPath() == '/a%20b' && url('/?k=1&k=2').getQuery()['k'] == ['1', '2']
        ip('::1').isLoopback() && !isIP('01.2.3.4') && !isIP('::ffff:1.2.3.4') && !ip.isCanonical('2001:DB8::1') && ip('10.0.0.1').family() == 4
        cidr('10.0.0.1/8').containsIP('10.2.3.4') && string(cidr('10.0.0.1/8').masked()) == '10.0.0.0/8' && !isCIDR('10.0.0.0/33')
        quantity('1Gi').isGreaterThan(quantity('1G')) && quantity('500m').add(1) == quantity('1.5') && quantity('2k').asInteger() == 2000 && !isQuantity('x')
        format.dns1123Label().validate('a-').hasValue() && !format.dns1123LabelPrefix().validate('a-').hasValue()
        format.named('uuid').value().validate('x').value() == ['does not match the UUID format'] && !format.named('poem').hasValue()
        !format.date().validate('2020-02-29').hasValue() && format.datetime().validate('noon').hasValue() && format.byte().validate('!').hasValue() && format.uri().validate('a').hasValue()
        semver('1.2.3').minor() == 2 && semver('1.0.0-rc.1').isLessThan(semver('1.0.0')) && semver('1.0.0+a') == semver('1.0.0+b') && semver('1.10.0').compareTo(semver('1.9.0')) == 1
        !isSemver('v1.0') && isSemver('v1.0', true) && semver('01.00.03-0a', true) == semver('1.0.3-0a') && !isSemver('1-rc', true) && !isSemver('', true)
        {'a': 'x', 'b': 'y'}.transformMapEntry(k, v, k != 'b', {v: k}) == {'x': 'a'} && [5].transformMapEntry(i, v, {v: i})[5] == 0
        ['b'] + dyn({'a': 2}) == ['b', 'a']
        optional.unwrap([optional.of(1), optional.none()]) == [1] && [optional.none()].unwrapOpt() == []"#;
    let wrong: Vec<_> = all
        .lines()
        .map(|line| (line, run(line)))
        .filter(|(_, got)| *got != Ok(true))
        .collect();
    assert_eq!(wrong, []);
}

#[test]
fn bad_expressions_fail() {
    for (source, expected) in [
        ("1 +", "<input>:1:"),
        ("é '\\é", "<input>:1:"),
        ("'a'.shout()", "undeclared reference to 'shout'"),
        ("nobody", "undeclared reference to 'nobody'"),
        (
            "1 == 'a'",
            "found no matching overload for '_==_' applied to '(int, string)'",
        ),
        ("[1].all(x, x)", "expected type 'bool'"),
        ("'a'.matches('[')", "invalid matches argument"),
        ("duration('1hour')", "invalid duration argument"),
        ("A{b: 1}", "cannot be constructed"),
        ("{'a': 1}['b']", "no such key: b"),
        (
            "[1, 1].transformMapEntry(i, v, {v: i})",
            "key 1 already exists",
        ),
        ("[1].transformMapEntry(i, v, v)", "expected type 'map'"),
        ("semver('1').major()", "unexpected end of input"),
        ("[1][-1]", "index out of bounds: -1"),
        // The message may have `Overflow` or `overflow`.
        ("9223372036854775807 + 1", "verflow"),
        ("duration('2000000h') + duration('2000000h')", "overflow"),
        (
            "timestamp('2400-01-01T00:00:00Z') - timestamp('2000-01-01T00:00:00Z')",
            "overflow",
        ),
        ("dyn(1) + 'a'", "no such overload"),
        ("[0.0 / 0.0, 1.0].sort()", "comparable"),
    ] {
        let got = run(source).unwrap_err();
        assert!(got.contains(expected), "{source}: {got}");
    }
}

#[test]
fn nesting_depth_is_limited() {
    // Each case is the text before and after an expression that nests it one level deeper.
    for (before, after) in [
        ("(", ")"),
        ("[", "]"),
        ("{1:", "}"),
        ("dyn(", ")"),
        ("-", ""),
        ("", "+1"),
        ("", ".a"),
        ("", ".?a"),
        ("", "[0]"),
        ("", ".trim()"),
        ("true?1:", ""),
        ("[1].map(x,", ")"),
    ] {
        let nested = |times| {
            run(&format!(
                "{}dyn(1){}",
                before.repeat(times),
                after.repeat(times)
            ))
        };
        for times in [30, 60, 90, 120] {
            assert!(
                nested(times).is_err(),
                "must fail cleanly, because no result is a bool"
            );
        }
        assert!(
            nested(1000).unwrap_err().contains("128 levels"),
            "{before}{after}"
        );
        assert!(nested(100_000).unwrap_err().contains("longer than"));
    }
    assert_eq!(run(&("1 == 1 && ".repeat(1000) + "true")), Ok(true));
}

#[test]
fn cel_expressions_that_use_too_much_cpu_or_memory_exceed_the_cost_limit() {
    let doubled = |step: &str| format!("['aa']{}", format!(".map(x, {step})").repeat(40));
    for source in [
        doubled("x + x"),
        doubled("x.replace('', x)"),
        doubled("[x, x]") + ".all(x, x == x)",
        doubled("[x, x]") + ".flatten(99)",
        format!("'%s'.format({})", doubled("[x, x]")),
        "lists.range(9223372036854775807)".to_owned(),
        "[lists.range(999)].all(l, l.all(a, l.all(b, l.all(c, true)))) || true".to_owned(),
    ] {
        assert!(
            run(&source).unwrap_err().contains("cost limit exceeded"),
            "{source}"
        );
    }
}
