//! The fuzz targets: one test for each parser of untrusted input.
//!
//! `fuzz(name, factor, seeds, target)` calls `target` with mutations of `seeds`. An input fails if
//! it causes a panic, or uses more than a fixed allowance plus `factor` bytes of memory per byte.

use caravel_api::{ApiError, Quantity, Selector};
use caravel_fuzz::{fuzz, fuzz_with_budget};
use caravel_schema::{Schema, managed, patch};
use caravel_scrape::exposition::{self, Format};
use caravel_streaming::spdy::{Decoder, Encoder, Frame};
use serde_json::{Value, json};

/// The memory factor for targets that build and copy JSON values. The smallest JSON object takes
/// about 600 bytes of memory.
const JSON_FACTOR: usize = 400;
/// The metrics parser's arguments: the whole response has arrived, and its series are limited.
const IS_COMPLETE: bool = true;
const MAX_SERIES: usize = 10_000;
const OBJECTS: &str = include_str!("objects.yaml");

/// Adapts a target that takes text to the bytes that the fuzzer passes.
fn text(target: impl Fn(&str)) -> impl Fn(&[u8]) {
    move |bytes| target(&String::from_utf8_lossy(bytes))
}

/// Tells the YAML converter that no schema requires a string at any path.
fn no_schema(_: &[caravel_yaml::Step<'_>]) -> bool {
    false
}

fn objects() -> Vec<Vec<u8>> {
    caravel_yaml::documents_to_json(OBJECTS.as_bytes(), &no_schema).unwrap()
}

fn pod() -> Value {
    serde_json::from_slice(&objects()[0]).unwrap()
}

/// Encodes the length-delimited protobuf field `number`, whose content is the concatenated `parts`.
fn field(number: u8, parts: &[&[u8]]) -> Vec<u8> {
    const LENGTH_DELIMITED: u8 = 2;
    let tag = (number << 3) | LENGTH_DELIMITED;
    let body = parts.concat();
    [&[tag, u8::try_from(body.len()).unwrap()][..], &body].concat()
}

/// Encodes a protobuf varint in four bytes of 7 bits each. `MORE` marks all bytes but the last.
fn varint(value: usize) -> [u8; 4] {
    const MORE: u8 = 0x80;
    let [a, b, c, d] = [0, 7, 14, 21].map(|shift| ((value >> shift) & 0x7f) as u8);
    [a | MORE, b | MORE, c | MORE, d]
}

#[test]
fn yaml() {
    let seeds = [
        "a: &a {b: [1, 0x1f, no], c: \"x\\n\"}\nd: [*a, *a]\ne: &e\n  <<: [*a, {f: 1.5}]\n? g\n: !!binary aGk=\nh: *e\n",
        "%YAML 1.1\n---\n- |+\n  text\n- >-\n  folded # not a comment\n- - 'it''s' # a comment\n...\n---\n{\"a\": [{}]}\n",
    ];
    fuzz("yaml", JSON_FACTOR, &seeds, |bytes| {
        if let Ok(json) = caravel_yaml::to_json(bytes, &no_schema)
            && let Ok(value) = serde_json::from_slice::<Value>(&json)
        {
            let written = caravel_yaml::to_string(&value);
            caravel_yaml::to_json(written.as_bytes(), &no_schema).unwrap();
        }
        _ = caravel_yaml::from_str::<Value>(&String::from_utf8_lossy(bytes));
    });
}

/// The input's first line is a path. Each other line is an ingress-nginx annotation or a user's
/// password hash.
#[test]
fn ingress_annotations() {
    use caravel_ingress_rules::{Table, htpasswd};
    let seeds = [
        "/a(/|$)(.*)\nrewrite-target=/$2?b=${host}\nx-forwarded-prefix=/a\napp-root=/a\nlimit-rps=5\naffinity=cookie\nu=$6$rounds=1000$s$d",
        "/b/[0-9]{2}\nauth-url=http://a.b.svc:80/$uri\nauth-signin=/s?a\nauth-snippet=proxy_set_header A \"$cookie_a\";",
        "/c\ncanary=true\ncanary-by-header-pattern=a|b\nauth-type=basic\nauth-secret=n/s\nu=$apr1$salt$J/KvyMJJaZgBBpUMUZyU50",
    ];
    let target = text(|input| {
        let path = input.lines().next().unwrap_or_default();
        let pairs = input.lines().filter_map(|line| line.split_once('='));
        let annotations = Value::from_iter(pairs.map(|(name, value)| {
            _ = htpasswd::Hash::parse(value);
            (format!("nginx.ingress.kubernetes.io/{name}"), value)
        }));
        let backend = json!({"service": {"name": "s", "port": {"number": 80}}});
        let paths =
            json!([{"path": path, "pathType": "ImplementationSpecific", "backend": backend}]);
        let spec = json!({"ingressClassName": "caravel", "rules": [{"http": {"paths": paths}}]});
        let ingress =
            json!({"metadata": {"namespace": "n", "annotations": annotations}, "spec": spec});
        let table = Table::build(&[serde_json::from_value(ingress).unwrap()]);
        for rules in table.ingresses() {
            _ = table.problems(&rules.name);
            _ = table.find("h", path);
            _ = table.find("h", "/a/%62");
        }
    });
    fuzz("ingress-annotations", JSON_FACTOR, &seeds, target);
}

/// The input's first line is a request's URI, and the rest is an nginx configuration snippet.
#[test]
fn ingress_snippets() {
    use caravel_ingress_rules::{Table, Variables};
    let seeds = [
        "/a/%62;c?d\nrewrite ^/a(.*) /b$1?c last; location ~* \"^/b\" { allow ::1; deny all; } # e",
        "/\nset $a '${host}\\n'; if ($arg_b != \"\") { return 301 /$a; } more_set_headers \"A: $req_id\"; proxy_cookie_path / /a;",
    ];
    let target = text(|input| {
        let (uri, snippet) = input.split_once('\n').unwrap_or(("/", input));
        let annotations = json!({
            "nginx.ingress.kubernetes.io/server-snippet": snippet,
            "nginx.ingress.kubernetes.io/configuration-snippet": snippet,
        });
        let backend = json!({"service": {"name": "s", "port": {"number": 80}}});
        let spec = json!({"ingressClassName": "caravel", "defaultBackend": backend});
        let ingress = json!({"metadata": {"annotations": annotations}, "spec": spec});
        let table = Table::build(&[serde_json::from_value(ingress).unwrap()]);
        let http_request = http::Request::get(uri).body(()).unwrap_or_default();
        let (head, ()) = http_request.into_parts();
        let request = Variables {
            head: &head,
            host: "h",
            authority: "h",
            client: [192, 0, 2, 1].into(),
            is_tls: false,
        };
        let route = table.find("h", "/").unwrap();
        _ = (route.answer(&request), route.rewrite(&request));
        let mut headers = http::HeaderMap::new();
        headers.insert("set-cookie", "a=b; Path=/".parse().unwrap());
        let edits = route.edits(&request).unwrap_or_default();
        edits.response(http::StatusCode::OK, &mut headers);
    });
    fuzz("ingress-snippets", JSON_FACTOR, &seeds, target);
}

#[test]
fn request_paths() {
    use caravel_gateway::path::{normal, other_readings, prefix_len, resolved};
    let target = text(|input| {
        if let Ok(path) = resolved(&format!("/{input}")) {
            let form = normal(&path);
            assert_eq!(normal(&form), form);
            assert_eq!(prefix_len(&path, &form), path.len());
            // A backend may take or skip each of four decoding steps, which gives 15 other paths.
            assert!(other_readings(&form).len() < 16);
        }
    });
    let seeds = ["a/./%2e%2E//é", "a;b%2Fc\\d/%"];
    fuzz("request-paths", 200, &seeds, target);
}

#[test]
fn client_hellos() {
    // The seed is a TLS ClientHello for the server name `a`. The 32 zeros are its random value.
    let start = b"\x16\x03\x01\0\x39\x01\0\0\x35\x03\x01";
    let end = b"\0\0\x02\0\x2f\x01\0\0\x0a\0\0\0\x06\0\x04\0\0\x01a";
    let seed = [&start[..], &[0; 32], end].concat();
    let server_name = caravel_gateway::client_hello::server_name;
    assert_eq!(server_name(&seed).as_deref(), Some("a"));
    fuzz("client-hellos", 8, &[seed], |bytes| _ = server_name(bytes));
}

/// DNS queries are untrusted, because any pod can send them to cluster DNS.
#[test]
fn dns_queries() {
    use caravel_dns::{Lookup, Request, Transport, View, Zone};
    let service = json!({"metadata": {"namespace": "n", "name": "s"}, "spec": {"clusterIP": "10.43.0.5", "ports": [{"port": 80}]}});
    let services = [serde_json::from_value(service).unwrap()];
    let mut view = View::new("c");
    view.zone = Some(Zone::build("c", &services, []).into());
    // The seeds are an SRV query for `s.n.svc.c` with an EDNS cookie, and a PTR query for
    // 10.43.0.5.
    let seeds: [&[u8]; 2] = [
        b"ab\x01\0\0\x01\0\0\0\0\0\x01\x01s\x01n\x03svc\x01c\0\0\x21\0\x01\0\0\x29\x10\0\0\0\x80\0\0\x0c\0\x0a\0\x08cookie!!",
        b"ab\x01\0\0\x01\0\0\0\0\0\0\x015\x010\x0243\x0210\x07in-addr\x04arpa\0\0\x0c\0\x01",
    ];
    fuzz("dns-queries", 64, &seeds, |bytes| {
        if let Some(request) = Request::parse(bytes, Transport::Udp)
            && let Ok(Lookup::Local(reply)) =
                request.question().map(|question| view.lookup(question))
        {
            assert!(request.respond(reply).len() <= 4096);
        }
    });
}

/// Covers the decoding, defaulting, validation, error messages and warnings of several kinds.
#[test]
fn objects_of_the_api() {
    fuzz("objects", 4 * JSON_FACTOR, &objects(), |bytes| {
        let value: Value = serde_json::from_slice(bytes).unwrap_or_default();
        let mut resource_types = caravel_api::kinds::KINDS.iter();
        let Some(resource_type) = resource_types.find(|resource_type| {
            value["kind"] == resource_type.kind.as_str() && resource_type.conversion.is_none()
        }) else {
            return;
        };
        caravel_registry::unknown_fields(resource_type, bytes);
        let Some(resource) = caravel_registry::resource_for(resource_type) else {
            return;
        };
        let Ok(mut object) = resource.decode(bytes) else {
            return;
        };
        resource.apply_defaults(&mut *object);
        resource.validate_status(&*object, &*object);
        resource.prepare_create(&mut *object);
        _ = ApiError::invalid(resource_type, "a", &resource.validate(&*object));
        resource.validate_update(&*object, &*object);
        resource.warnings(&*object, None);
        caravel_registry::support::unsupported(resource_type, &object.to_value());
    });
}

#[test]
fn certificate_requests() {
    use caravel_registry::certificates::x509::{Request, certificates};
    let ca = caravel_auth::Authority::create("issuer").unwrap();
    let (_, request) = caravel_auth::certificate::signing_request("a").unwrap();
    let ca_pem = ca.ca_pem();
    let seeds = [request.as_str(), &ca_pem];
    fuzz("certificates", JSON_FACTOR, &seeds, |bytes| {
        _ = (Request::from_pem(bytes), certificates(bytes));
    });
}

#[test]
fn json_patch() {
    let seed = json!([
        {"op": "copy", "from": "/spec/containers", "path": "/spec/containers/0/args"},
        {"op": "add", "path": "/spec/volumes/0", "value": {"a": [1]}},
        {"op": "move", "from": "/spec/volumes/1", "path": "/spec/volumes/0/a/-"},
        {"op": "test", "path": "/kind", "value": "Pod"},
        {"op": "remove", "path": "/metadata/labels/app"},
    ]);
    let pod = pod();
    // `copy` operations may add up to 16 times the input's size, so the factor is larger.
    let target = |bytes: &[u8]| _ = patch::json::apply(&pod, bytes);
    fuzz("json-patch", 4 * JSON_FACTOR, &[seed.to_string()], target);
}

/// Each patch is applied twice, so that it also merges into the lists that it has made long.
#[test]
fn strategic_merge_patch() {
    let directives = json!({
        "metadata": {"finalizers": ["a/b"], "$deleteFromPrimitiveList/finalizers": ["a/c"]},
        "spec": {
            "$setElementOrder/containers": [{"name": "c"}, {"name": "d"}],
            "containers": [{"name": "c", "env": [{"name": "A", "$patch": "delete"}, {"name": "B"}]}],
            "volumes": [{"name": "v", "$retainKeys": ["name", "emptyDir"], "emptyDir": {}}],
        },
    });
    let (pod, ty) = (pod(), Schema::get().of("io.k8s.api.core.v1.Pod"));
    let seeds = [directives.to_string(), pod.to_string()];
    fuzz("strategic", JSON_FACTOR, &seeds, |bytes| {
        let input = serde_json::from_slice(bytes).unwrap_or_default();
        if let Ok(patched_once) = patch::strategic::apply(&pod, &input, ty) {
            _ = patch::strategic::apply(&patched_once, &input, ty);
        }
    });
}

#[test]
fn managed_fields() {
    let (pod, ty) = (pod(), Schema::get().of("io.k8s.api.core.v1.Pod"));
    let writer = |manager| managed::Writer {
        manager,
        api_version: "v1",
        subresource: "",
        scope: managed::Scope::Except(&["status"]),
        now: Default::default(),
    };
    // `owned` is the pod with `managedFields` that name the manager `first`.
    let mut owned = pod.clone();
    managed::track_values(None, &mut owned, ty, &writer("first"));
    let seeds = [pod.to_string(), owned.to_string()];
    fuzz("managed", 2 * JSON_FACTOR, &seeds, |bytes| {
        let Ok(sent @ Value::Object(_)) = serde_json::from_slice(bytes) else {
            return;
        };
        // The input is used as an update of `owned`. Two server-side applies follow.
        let mut live = sent.clone();
        managed::track_values(Some(&owned), &mut live, ty, &writer("second"));
        for (applied, force) in [(&pod, false), (&sent, true)] {
            _ = managed::apply(Some(&live), applied, ty, &writer("third"), force);
        }
    });
}

#[test]
fn protobuf_bodies() {
    // The seed is a Pod with some metadata, and one container with an environment variable.
    let name = field(1, &[b"p"]);
    let creation_time = field(8, &[b"\x08\x01"]);
    let label = field(11, &[&field(1, &[b"k"])]);
    let metadata = field(1, &[&name, &creation_time, &label]);
    let variable = field(7, &[&field(1, &[b"A"])]);
    let container = field(2, &[&field(1, &[b"c"]), &variable]);
    let spec = field(2, &[&container]);
    let seed = [metadata, spec].concat();
    // Kubernetes' envelope is added after the mutation, so that its length is always correct. It
    // has the kind in field 1, and the object in field 2, whose tag is 0x12.
    let kind = field(1, &[&field(1, &[b"v1"]), &field(2, &[b"Pod"])]);
    let decode = |object: &[u8]| {
        let length = varint(object.len());
        let body = [b"k8s\0", &kind[..], b"\x12", &length, object].concat();
        caravel_apiserver::protobuf_to_json(&body)
    };
    assert!(decode(&seed).is_ok());
    fuzz("protobuf", JSON_FACTOR, &[seed], |bytes| _ = decode(bytes));
}

#[test]
fn selectors() {
    let seeds = [
        "a=b,c!=d,!e,f in (g, h),i notin (j),k>1",
        "metadata.name=a\\,b,spec.nodeName!=c",
    ];
    let target = text(|input| {
        if let Ok(selector) = Selector::parse(input) {
            assert_eq!(Selector::parse(&selector.to_string()), Ok(selector));
        }
        _ = caravel_api::selector::parse_fields(input);
    });
    fuzz("selectors", JSON_FACTOR, &seeds, target);
}

#[test]
fn json_paths() {
    let seeds = [
        ".spec.containers[?(@.name==\"c\")].ports[0:2]['name']",
        "{$..name}",
        ".spec.*[*]..[?(@.a[-1]>=1)]",
    ];
    let pod = pod();
    let target = text(|input| {
        _ = caravel_api::jsonpath::JsonPath::parse(input).map(|path| path.find(&pod));
    });
    fuzz("jsonpath", 200, &seeds, target);
}

#[test]
fn quantities() {
    let seeds = ["100m", "-1.5Gi", "12e-3", "+.5E", "8Ei"];
    let target = text(|input| {
        if let Ok(quantity) = Quantity::parse(input) {
            assert_eq!(Quantity::parse(&quantity.canonical()), Ok(quantity));
            _ = quantity.add(&quantity).milli();
        }
    });
    fuzz("quantity", 8, &seeds, target);
}

#[test]
fn cron_schedules() {
    let seeds = [
        "*/5 1-3,7 30 FEB ?",
        "@every 1h30m",
        "@daily",
        "TZ=Europe/Berlin 30 2 * * SUN-tue/2",
    ];
    let [now, later] =
        ["2026-03-29T00:00:00Z", "2036-01-01T00:00:00Z"].map(|time| time.parse().unwrap());
    let target = text(|input| {
        if let Ok(schedule) = caravel_api::cron::Schedule::parse(input) {
            _ = (schedule.next(now), schedule.latest(now, later));
        }
    });
    fuzz("cron", 64, &seeds, target);
}

/// Each line of the input is a query parameter.
#[test]
fn log_searches() {
    let seeds = [
        "regex=^(GET|PUT) /\\w{2,9}[^a-f]+$\nignoreCase=true\nworkload=deployments.apps/web\nsinceSeconds=60",
        "text=a.b\nlabelSelector=app in (a,b),!c\nsinceTime=2026-01-01T00:00:00Z\nuntilTime=2027-01-01T00:00:00+01:00\ntailLines=9",
    ];
    let target = text(|input| {
        let get = |name: &str| {
            let mut pairs = input.lines().filter_map(|line| line.split_once('='));
            pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
        };
        if let Ok(query) = caravel_log_search::Query::parse("-", &get, Default::default()) {
            _ = query.pattern.compile().unwrap().matches(input.as_bytes());
        }
    });
    fuzz("log_search", JSON_FACTOR, &seeds, target);
}

#[test]
fn cel_rules() {
    let seeds = [
        "[1, 2, 3].map(x, [x, -x * 2]).all(l, l.size() > 1 && l[0] in {1: 'a'}) ? 1u : 2u",
        "'a,b'.split(',').join('-').replace('a', 'bb').substring(1).matches('^(b|c)+.{1,3}$')",
        "quantity('1Gi').add(1).isInteger() || url('https://a/b?c').getHost() == cidr('10.0.0.0/8').ip().family()",
        "timestamp('2026-01-01T00:00:00Z') + duration('1h') > timestamp(1) && !(optional.of(1.5).hasValue())",
    ];
    let target = text(|input| {
        caravel_cel::with_stack(|| {
            if let Ok(program) = caravel_cel::Program::parse(input) {
                _ = program.check(&[], &mut Default::default());
                _ = program.evaluate(&[], &mut Default::default());
            }
        });
    });
    // Even a short regular expression may compile to 16 MiB, and needs twice that while it is
    // built. So this target gets a multiple of the usual fixed allowance.
    let allowances = 4;
    fuzz_with_budget("cel", allowances, 4 * JSON_FACTOR, &seeds, target);
}

#[test]
fn metrics_as_text() {
    let seeds = [
        "# HELP a b\n# TYPE a counter\na{b=\"c\\n\",pod=\"d\"} 1e3 17\nh_bucket{le=\"+Inf\"} NaN\n",
        "# TYPE a histogram\na_bucket{le=\"1\"} 1 # {id=\"x\"} 0.5 1.5\n{\"a.b\",c=\"d\"} 2\n# EOF\n",
    ];
    fuzz("metrics-text", 64, &seeds, |bytes| {
        for format in [Format::Text, Format::OpenMetrics] {
            _ = exposition::parse(format, bytes, IS_COMPLETE, MAX_SERIES);
        }
    });
}

#[test]
fn metrics_as_protobuf() {
    // The seeds are two Prometheus MetricFamily messages, each with a name, a type and one sample.
    // The raw bytes are tags and counts: 0x18 starts the type, 0x08 a count, and 0x09 and 0x11 a
    // double.
    let family = |name: &[u8], metric_type: u8, value: &[u8]| {
        let label = field(1, &[&field(1, &[b"a"]), &field(2, &[b"b"])]);
        let sample = field(4, &[&label, value]);
        [field(1, &[name]), vec![0x18, metric_type], sample].concat()
    };
    let (gauge_type, histogram_type) = (1, 4);
    let one = 1f64.to_le_bytes();
    let bucket = field(3, &[b"\x08\x01\x11", &one]);
    let histogram = family(b"h", histogram_type, &field(7, &[b"\x08\x02", &bucket]));
    let gauge = family(b"g", gauge_type, &field(2, &[b"\x09", &one]));
    let seeds = [histogram, gauge];
    let parse = |message: &[u8]| {
        let page = [&varint(message.len())[..], message].concat();
        exposition::parse(Format::Protobuf, &page, IS_COMPLETE, MAX_SERIES)
    };
    assert!(seeds.iter().all(|seed| parse(seed).is_ok()));
    fuzz("metrics-protobuf", 64, &seeds, |bytes| _ = parse(bytes));
}

#[test]
fn promql() {
    let seeds =
        ["sum by (pod) (rate(a_total{b=\"c\",d=~\"e|f\"}[2m])) * (1 + -2e3) / max(g) without (h)"];
    let target = text(|input| _ = caravel_adapter::promql::Query::parse(input));
    fuzz("promql", 4 * JSON_FACTOR, &seeds, target);
}

#[test]
fn spdy_frames() {
    let headers = [("streamtype".to_owned(), "stdin".to_owned())].into();
    let frames = [
        Frame::Open {
            id: 1,
            fin: false,
            headers,
        },
        Frame::Reply { id: 1 },
        Frame::Data {
            id: 1,
            fin: true,
            bytes: "abc".into(),
        },
        Frame::Ping(1),
        Frame::Reset { id: 1, status: 5 },
        Frame::GoAway,
    ];
    let mut encoder = Encoder::default();
    let seed = frames.map(|frame| encoder.encode(&frame).unwrap()).concat();
    fuzz("spdy", 8, &[seed], |bytes| {
        let (mut decoder, mut buffer) = (Decoder::default(), bytes::BytesMut::from(bytes));
        while let Ok(Some(_)) = decoder.take(&mut buffer) {}
    });
}

/// ID tokens from any client, and key sets from an OIDC provider.
#[test]
fn id_tokens() {
    use caravel_apiserver::{IdToken, KeySet};
    let token =
        "eyJhbGciOiJFUzI1NiIsImtpZCI6IjEifQ.eyJhdWQiOlsiYSJdLCJleHAiOiIyZTMiLCJuYmYiOjF9.AQAB";
    let keys = json!({"keys": [
        {"kty": "EC", "crv": "P-256", "kid": "1", "x": "AQAB", "y": "AAEB"},
        {"kty": "RSA", "use": "sig", "n": "AQAB", "e": "AQAB"},
    ]});
    let seed = format!("{token} {keys}");
    let target = text(|input| {
        let (token, keys) = input.split_once(' ').unwrap_or((input, ""));
        let keys = KeySet::parse(keys.as_bytes());
        if let Some(token) = IdToken::parse(token) {
            _ = token.check(&["ES256"], &["a".to_owned()], 1000);
            // The signature is made up, so no mutation may produce a token that verifies.
            assert!(!keys.is_ok_and(|keys| keys.verifies(&token)));
        }
    });
    fuzz("id-tokens", JSON_FACTOR, &[seed], target);
}

/// Covers the tar headers of an image layer. The input is the content of a pax header, a `|`, and
/// the content of the file that follows. The test makes a tar entry of each.
#[test]
fn image_layers() {
    let seeds = [
        "27 SCHILY.xattr.user.a=b\nc\n13 mtime=1.5\n10 path=a\n|",
        "21 GNU.sparse.size=9\n22 GNU.sparse.map=7,2\n|xy",
        "22 GNU.sparse.major=1\n25 GNU.sparse.realsize=9\n|1\n7\n0\n",
    ];
    fuzz("image-layers", 64, &seeds, |bytes| {
        let mut archive = Vec::new();
        let mut parts = bytes.splitn(2, |byte| *byte == b'|');
        let pax = parts.next().unwrap_or_default();
        append_tar_entry(&mut archive, TAR_PAX_HEADER, pax.len(), pax);
        if let Some(file) = parts.next() {
            // A file with a newline is taken to be a sparse map, which fills whole 512-byte blocks.
            let size = if file.contains(&b'\n') {
                file.len().next_multiple_of(512)
            } else {
                file.len()
            };
            append_tar_entry(&mut archive, TAR_REGULAR_FILE, size, file);
        }
        _ = caravel_images::count_entries(&archive);
    });
}

const TAR_PAX_HEADER: u8 = b'x';
const TAR_REGULAR_FILE: u8 = b'0';

fn append_tar_entry(archive: &mut Vec<u8>, entry_type: u8, size: usize, content: &[u8]) {
    // A tar header has the size at offset 124, the checksum at 148 and the type at 156. The
    // checksum is computed while its own field holds spaces.
    let mut header = [0_u8; 512];
    header[124..135].copy_from_slice(format!("{size:011o}").as_bytes());
    header[148..156].fill(b' ');
    header[156] = entry_type;
    let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    header[148..154].copy_from_slice(format!("{sum:06o}").as_bytes());
    archive.extend(header.iter().chain(content));
    archive.resize(archive.len().next_multiple_of(512), 0);
}

#[test]
fn pull_secrets() {
    let seed = r#"{"auths": {"https://*.a*.io:5000/v2/team": {"auth": "dTpw\n", "Username": null}, "[::1]": {"username": "u", "password": "p"}}}"#;
    let image = caravel_images::Reference::parse("b.ab.io:5000/team/app").unwrap();
    fuzz("pull-secrets", JSON_FACTOR, &[seed], |bytes| {
        let mut keyring = caravel_images::Keyring::default();
        _ = keyring.add_config_json(bytes, &caravel_images::Owner::Secret(String::new()));
        keyring.lookup(&image);
    });
}
