use std::num::NonZeroU64;

use super::CsvArgs;
use crate::produce::parsing::parse_all;

fn parse(saved: impl AsRef<[u8]>, args: &CsvArgs) -> Vec<String> {
    let args = args.clone();
    parse_all(saved, |input| args.parse(input))
}

fn keyed() -> CsvArgs {
    CsvArgs {
        key_column: Some("name".into()),
        ..CsvArgs::default()
    }
}

#[test]
fn each_way_to_save_a_table_gives_the_same_records() {
    let clean = "name,city,sum\nada,Köln,\"1,5\"\nbob,,007\n";
    let utf16 = format!("\u{feff}{}", clean.replace('\n', "\r\n"));
    let utf16: Vec<u8> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for saved in [
        clean.as_bytes(),
        &utf16,
        clean.replace('\n', "\r").as_bytes(),
        "name;city;sum\nada;Köln;1,5\nbob;;007".as_bytes(),
        "name\tcity\tsum\nada\tKöln\t1,5\nbob\t\t007\n\x1a".as_bytes(),
        "sep=|\nname|city|sum|\nada|Köln|1,5|\nbob||007|\n".as_bytes(),
        "name; city; sum\nada; \"Köln\"; 1,5\nbob; ; 007\n".as_bytes(),
        "Sales, March;;\n;;\nname;city;sum\n\nada;Köln;1,5\n;;\nbob;;007\n;;\n".as_bytes(),
        format!("Sales\nby city\nin EUR\n\n{clean}").as_bytes(),
        "name,city,sum\nada,Köln,\"1,5\"\n\u{feff}\"name\",\"city\",\"sum\"\nbob,,007".as_bytes(),
        "name,city,sum\nada,Köln,\"1,5\"\n\u{feff}name,city,sum\n\"bob\",\"\",\"007\"".as_bytes(),
    ] {
        for (args, keys) in [(keyed(), ["ada", "bob"]), (CsvArgs::default(), ["-", "-"])] {
            let found = parse(saved, &args);
            let found: Vec<_> = found
                .iter()
                .map(|it| it.split_once(' ').unwrap().1)
                .collect();
            let expected = [
                format!(r#"{} {{"name":"ada","city":"Köln","sum":"1,5"}}"#, keys[0]),
                format!(r#"{} {{"name":"bob","city":"","sum":"007"}}"#, keys[1]),
            ];
            assert_eq!(found, expected, "{}", saved.escape_ascii());
        }
    }
}

#[test]
fn a_quoted_cell_keeps_its_quotes_and_lines() {
    let found = parse(
        "name,note\r\nada,\"a \"\"b\"\"\r\nc\"\r\n\r\n,5\" nail\r\n",
        &keyed(),
    );
    let expected = [
        r#"2 ada {"name":"ada","note":"a \"b\"\r\nc"}"#,
        r#"5 - {"name":"","note":"5\" nail"}"#,
    ];
    assert_eq!(found, expected);
}

#[test]
fn a_table_that_is_ambiguous_or_broken_is_refused_with_its_line() {
    for (saved, error) in [
        (
            &b"a,b\nx,y\nx,y,z\nx,y\nx,y\n"[..],
            "3 the row has 3 cell(s), but the header in line 1 has 2",
        ),
        (b"a,b\nx,y\nx\n", "3 the row has 1 cell(s)"),
        (b"a,b\nx,\"y\nx,z\n", "2 a quote in the row is not closed"),
        (
            b"a,b\nx,\"y\nx,\"z\"\n",
            "2 a quote in the row is not closed",
        ),
        (b"a,b\n\"Big\" Joe,1\n", "2 a quote in the row"),
        (b"a,b\n1,\"Big\"Joe", "2 a quote in the row"),
        (b"a,b\nx,K\xf6ln\n", "2 the row is not valid UTF-8"),
        (b"a,a\nx,y\n", "1 the header has the column \"a\" twice"),
        (b"a,,c\nx,y,z\n", "2 column 2 has a value, but no name"),
        (b"ada,17\nbob,4\n", "1 the header has the number 17"),
        (b"a,b;c\nx,y;z\n", "1 both ',' and ';' can be the delimiter"),
        (b"a\0,\0b\0\n\0x\0,\0y\0", "1 the header has NUL bytes"),
        (b"PK\x03\x04", "1 the input is a workbook"),
    ] {
        let found = parse(saved, &CsvArgs::default());
        assert!(found.last().unwrap().starts_with(error), "{found:?}");
    }
    let found = parse("Nom,sum\nada,1\n", &keyed());
    assert!(found[0].ends_with(r#"one of ["Nom", "sum"]"#), "{found:?}");
}

#[test]
fn options_settle_what_the_file_leaves_open() {
    let args = CsvArgs {
        key_column: None,
        delimiter: Some(b';'),
        header_line: NonZeroU64::new(2),
        null: Vec::new(),
    };
    let found = parse("Sales;March\r\na,b;2026\r\nx,y;z\r\n", &args);
    assert_eq!(found, [r#"3 - {"a,b":"x,y","2026":"z"}"#]);
    let found = parse("Sales, March\nname,city,sum\nada,Rom,1\n", &keyed());
    assert_eq!(found, [r#"3 ada {"name":"ada","city":"Rom","sum":"1"}"#]);
}

#[test]
fn key_column_may_differ_in_case_unless_that_is_ambiguous() {
    assert!(parse("NAME,x\nada,b\n", &keyed())[0].contains(" ada {"));
    assert!(parse("NAME,name\nb,ada\n", &keyed())[0].contains(" ada {"));
    assert!(parse("NAME,Name\nada,b\n", &keyed())[0].contains("has no column"));
}

#[test]
fn row_of_data_does_not_become_the_header() {
    for (saved, cause) in [
        (
            "name,sum,,,\nada,x,note,more,\nbob,y,,,\ncy,z,,,\n",
            "header in line 1",
        ),
        ("name\nada\nbob\nSmith, John\nDoe, Jane\n", "--header-line"),
        (
            "name,,\nada,london,admin\nbob,paris,user\ncy,rome,user\n",
            "can be line 1",
        ),
        (
            "Name,,\nAda,London,n/a\nBob,Paris,3\nCy,Rome,4\n",
            "can be line 1",
        ),
        (
            "Name,,\r\r\nAda,London,admin\r\r\nBob,Paris,user\r\r\n",
            "can be line 1",
        ),
        (
            "Name,,\r\nAda,London,admin\nBob,Paris,user\n",
            "can be line 1",
        ),
        (
            "name,,\n\nada,london,admin\nbob,paris,user\n",
            "can be line 1",
        ),
        ("name\nada,london,admin\nbob,paris,user\n", "can be line 1"),
        ("#,,\nA,London,admin\nB,Paris,user\n", "can be line 1"),
        ("id,name,,\nu1,ada,x,y\nu2,bob,z,w\n", "can be line 1"),
        (
            "name\nAda\nBob\nDoe, Jane\nRoe, Rick\nPoe, Ed\nLee, Al\n",
            "can be line 1",
        ),
        (
            "name\nAda\nBob\nDoe,Jane\nRoe,Rick\nPoe,Ed\nLee,Al\n",
            "can be line 1",
        ),
        ("name\nDoe, Jane\nRoe, Rick\n", "can be line 1"),
        ("Name\r\nDoe, Jane\r\nRoe, Rick\r\n", "can be line 1"),
        ("Id,Name,,\nu1,ada,x,none\nu2,bob,z,5\n", "can be line 1"),
        (
            "Name,City,,,\nAda,Rom,a,b,c\nBob,Ulm,d,e,f\n",
            "can be line 1",
        ),
        (
            "Address\n1 Elm St, Troy, NY\n9 Oak Rd, Reno, NV\n",
            "can be line 1",
        ),
        ("Place\nTroy, NY, USA\nReno, NV, USA\n", "can be line 1"),
        ("place\nTroy, NY, USA\nUlm, BW, Germany\n", "can be line 1"),
    ] {
        let found = parse(saved, &CsvArgs::default());
        assert!(found.len() == 1 && found[0].contains(cause), "{found:?}");
    }
}

#[test]
fn title_above_two_columns_is_skipped() {
    for title in [
        "Sales\n",
        "Sales,\n,\n",
        "Sales\nby name\n\n",
        "# Exported: today\n# Source: shop\n",
    ] {
        let found = parse(
            format!("{title}name,sum\nada,1\nbob,2\n"),
            &CsvArgs::default(),
        );
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(
            found[0].ends_with(r#"{"name":"ada","sum":"1"}"#),
            "{found:?}"
        );
    }
}

/// Returns the records without their lines.
fn records(saved: &str, args: &CsvArgs) -> Vec<String> {
    let found = parse(saved, args);
    let records = found.iter().map(|it| it.split_once(' ').unwrap().1);
    records.map(str::to_owned).collect()
}

#[test]
fn a_title_that_the_form_of_the_file_shows_is_skipped() {
    let table = "name,city,sum\nada,Rom,1\nbob,Ulm,2";
    let expected = records(table, &CsvArgs::default());
    assert_eq!(expected.len(), 2);
    for title in [
        "Sales 2026",
        "Sales\nby city",
        "\"Sales, March\"",
        "Sales\n",
        "Sales,,\n",
        "Sales,,\n,,",
        "Sales,,\nFrom: May,,\n,,",
        "# Exported: today",
    ] {
        for end in ["\n", "\r\n", "\r"] {
            let saved = format!("{title}\n{table}").replace('\n', end);
            assert_eq!(records(&saved, &CsvArgs::default()), expected, "{saved:?}");
        }
    }
}

#[test]
fn a_doubtful_title_loads_with_the_option_that_its_message_names() {
    for (title, table) in [
        ("Sales 2026,,", "name,city,sum\nada,Rom,1\nbob,Ulm,2"),
        ("Report,2026", "name,b,c,d,e\n1,2,3,4,5\na,7,8,9,0"),
        ("People", "name, city\nAda, Rom\nBob, Ulm"),
    ] {
        let saved = format!("{title}\n{table}");
        let refused = records(&saved, &CsvArgs::default());
        assert!(
            refused.len() == 1 && refused[0].contains("give --header-line 2"),
            "{refused:?}"
        );
        let confirmed = CsvArgs {
            header_line: NonZeroU64::new(2),
            ..CsvArgs::default()
        };
        let expected = records(table, &CsvArgs::default());
        assert_eq!((expected.len(), records(&saved, &confirmed)), (2, expected));
        assert_eq!(records(&saved, &keyed()), records(table, &keyed()));
    }
    let refused = records("name,,\nada,london,admin\nbob,paris,user", &keyed());
    assert!(refused[0].contains("with names missing"), "{refused:?}");
}

#[test]
fn spaces_can_follow_a_closing_quote() {
    let found = parse("a,b\n\"x,\" ,\"y\" \r\n", &CsvArgs::default());
    assert_eq!(found, [r#"2 - {"a":"x, ","b":"y "}"#]);
}

#[test]
fn a_padded_table_keeps_the_spaces_inside_quotes() {
    let found = parse(
        "a, b, c, d\n\" x \",\" y \"  , \" z \", w \n",
        &CsvArgs::default(),
    );
    assert_eq!(found, [r#"2 - {"a":" x ","b":" y ","c":" z ","d":"w"}"#]);
}

#[test]
fn cell_that_is_named_as_null_is_no_text_and_no_key() {
    let args = CsvArgs {
        null: vec![r"\N".into()],
        ..keyed()
    };
    let found = parse("name,city\n\\N,\n", &args);
    assert_eq!(found, [r#"2 - {"name":null,"city":""}"#]);
}
