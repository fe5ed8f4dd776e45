//! Tests the dialects and quirks of tar that Go's reader accepts.

use super::*;

/// Builds a tar entry of the type `flag`: `0` is a file, `5` a directory, `L` a long name, `S` a
/// sparse file, and `x` and `g` are local and global pax headers.
///
/// Each of `fields` overwrites the header at an offset: 108 is the UID, 124 the size, 257 the
/// magic, 345 the name prefix (in GNU's format, the access time), 386 and 398 a sparse extent's
/// offset and length, and 483 a sparse file's size.
fn entry(name: &str, flag: u8, content: &[u8], fields: &[(usize, &[u8])]) -> Vec<u8> {
    let mut block = vec![0; BLOCK];
    let size = format!("{:011o}", content.len());
    let basics: [(usize, &[u8]); 4] = [
        (0, name.as_bytes()),
        (124, size.as_bytes()),
        (148, b"        "),
        (156, &[flag]),
    ];
    for (at, bytes) in basics.iter().chain(fields) {
        block[*at..at + bytes.len()].copy_from_slice(bytes);
    }
    let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
    block[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    block.extend(content);
    block.resize(block.len().next_multiple_of(BLOCK), 0);
    block
}

/// Builds a local pax header. Each record starts with its own length, which includes the three
/// digits of that length, a space and the final newline.
fn pax(records: &[&str]) -> Vec<u8> {
    let text: String = records
        .iter()
        .map(|record| format!("{:03} {record}\n", record.len() + 5))
        .collect();
    entry("pax", b'x', text.as_bytes(), &[])
}

/// Describes each entry as `KIND NAME UID SIZE "CONTENT"`, and `OFFSET+LENGTH` for each sparse
/// extent.
fn describe(archive: &[u8]) -> io::Result<String> {
    let mut reader = Reader::new(archive);
    let mut lines = Vec::new();
    while let Some(header) = reader.next_header()? {
        let content = io::read_to_string(&mut reader)?;
        let extents = header
            .extents
            .iter()
            .flatten()
            .map(|extent| format!(" {}+{}", extent.offset, extent.length));
        let name = String::from_utf8_lossy(&header.name);
        lines.push(format!(
            "{:?} {name} {} {} {content:?}{}",
            header.kind,
            header.uid,
            header.size,
            String::from_iter(extents)
        ));
    }
    Ok(lines.join(", "))
}

#[test]
fn every_dialect_is_read() {
    let file = || entry("a", b'0', b"xy", &[]);
    let ustar: (usize, &[u8]) = (257, b"ustar\x0000");
    let gnu: (usize, &[u8]) = (257, b"ustar  \0");
    let mut content_with_map = b"1\n7\n2\n".to_vec();
    content_with_map.resize(BLOCK, 0);
    content_with_map.extend(b"xy");
    let sparse = r#"File a 0 9 "xy" 7+2"#;
    for (entries, expected) in [
        // An empty archive.
        (vec![], ""),
        // In the oldest format, a trailing slash marks a directory.
        (vec![entry("a/", 0, b"", &[])], r#"Directory a/ 0 0 """#),
        // A directory's size is ignored.
        (
            vec![entry("a", b'5', b"", &[(124, b"00000010000")]), file()],
            r#"Directory a 0 0 "", File a 0 2 "xy""#,
        ),
        // The ustar format has a name prefix.
        (
            vec![entry("a", b'0', b"", &[ustar, (345, b"b")])],
            r#"File b/a 0 0 """#,
        ),
        // Old versions of Go wrote a name prefix where GNU's format has the access time.
        (
            vec![entry("a", b'0', b"", &[gnu, (345, b"old-go")])],
            r#"File old-go/a 0 0 """#,
        ),
        // A real access time is not a prefix.
        (
            vec![entry("a", b'0', b"", &[gnu, (345, b"00000000123")])],
            r#"File a 0 0 """#,
        ),
        // A number may be binary (base 256), or octal with spaces around it.
        (
            vec![entry("a", b'0', b"", &[(108, b"\x80\0\0\0\x01\0\0\0")])],
            r#"File a 16777216 0 """#,
        ),
        (
            vec![entry("a", b'0', b"", &[(108, b"  17 \0")])],
            r#"File a 15 0 """#,
        ),
        // A long name replaces the next entry's name, and a global pax header is ignored.
        (
            vec![entry("long", b'L', b"b\0", &[]), file()],
            r#"File b 0 2 "xy""#,
        ),
        (
            vec![entry("global", b'g', b"anything", &[]), file()],
            r#"File a 0 2 "xy""#,
        ),
        // A local pax header overrides the next entry's fields.
        (
            vec![pax(&["path=b\nc", "uid=5", "size=1", "gid="]), file()],
            "File b\nc 5 1 \"x\"",
        ),
        // The padding after the last file may be missing.
        (vec![file()[..BLOCK + 2].to_vec()], r#"File a 0 2 "xy""#),
        // Data after a block of zeros is ignored.
        (
            vec![file(), vec![0; BLOCK], b"garbage".to_vec()],
            r#"File a 0 2 "xy""#,
        ),
        // The same sparse file in GNU's old format, and in the pax formats 0.0, 0.1 and 1.0.
        (
            vec![entry(
                "a",
                b'S',
                b"xy",
                &[gnu, (386, b"7"), (398, b"2"), (483, b"11")],
            )],
            sparse,
        ),
        (
            vec![
                pax(&[
                    "GNU.sparse.size=9",
                    "GNU.sparse.offset=7",
                    "GNU.sparse.numbytes=2",
                ]),
                file(),
            ],
            sparse,
        ),
        (
            vec![pax(&["GNU.sparse.size=9", "GNU.sparse.map=7,2"]), file()],
            sparse,
        ),
        (
            vec![
                pax(&[
                    "GNU.sparse.major=1",
                    "GNU.sparse.realsize=9",
                    "GNU.sparse.name=a",
                ]),
                entry("b", b'0', &content_with_map, &[]),
            ],
            sparse,
        ),
    ] {
        assert_eq!(describe(&entries.concat()).unwrap(), expected);
    }
}

#[test]
fn damage_is_an_error() {
    let file = || entry("a", b'0', b"xy", &[]);
    for (case, entries) in [
        ("checksum", vec![vec![1; BLOCK]]),
        ("half a header", vec![file()[..100].to_vec()]),
        ("half a file", vec![file()[..BLOCK + 1].to_vec()]),
        (
            "a huge pax header",
            vec![entry("pax", b'x', b"", &[(124, b"77777777777")])],
        ),
        (
            "a record of no length",
            vec![entry("pax", b'x', b"0 a=b\n", &[]), file()],
        ),
        (
            "an extent beyond the file",
            vec![pax(&["GNU.sparse.size=8", "GNU.sparse.map=7,2"]), file()],
        ),
        (
            "extents without content",
            vec![pax(&["GNU.sparse.size=9", "GNU.sparse.map=0,5"]), file()],
        ),
    ] {
        assert!(describe(&entries.concat()).is_err(), "{case}");
    }
}
