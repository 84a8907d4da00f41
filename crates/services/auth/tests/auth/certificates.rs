//! The subjects of certificates, and the rules that map them to users.

use quipu_auth::{
    AuthenticationError::{InvalidName, UnmappedSubject},
    Certificate, CertificateRules, NODE_URI, PrincipalRules,
};
use rcgen::{
    CertificateParams, DistinguishedName,
    DnType::{self, CommonName, CountryName, OrganizationName},
    KeyPair, SanType,
};

use crate::user;

fn certificate(subject: &[(DnType, &str)], uri: Option<&str>) -> Certificate {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    for (attribute, value) in subject {
        params.distinguished_name.push(attribute.clone(), *value);
    }
    params
        .subject_alt_names
        .extend(uri.map(|uri| SanType::URI(uri.try_into().unwrap())));
    Certificate::parse(
        params
            .self_signed(&KeyPair::generate().unwrap())
            .unwrap()
            .der(),
    )
    .unwrap()
}

fn named(name: &str) -> Certificate {
    certificate(&[(CommonName, name)], None)
}

#[test]
fn a_subject_lists_its_attributes_in_reverse_order() {
    let mut subject = [
        (CountryName, "PE"),
        (OrganizationName, "Andes"),
        (CommonName, "ada"),
    ];
    assert_eq!(certificate(&subject, None).subject, "CN=ada,O=Andes,C=PE");
    subject.reverse();
    assert_eq!(certificate(&subject, None).subject, "C=PE,O=Andes,CN=ada");
}

#[test]
fn a_value_cannot_imitate_further_attributes() {
    for (name, subject) in [
        ("ada,O=Andes", r"CN=ada\,O\=Andes"),
        (r#"a+<>;"\"#, r#"CN=a\+\<\>\;\"\\"#),
        ("#0c0161", r"CN=\#0c0161"),
        (" Zoë B ", r"CN=\ Zoë B\ "),
    ] {
        assert_eq!(named(name).subject, subject);
    }
    let unknown = [(DnType::CustomDnType(vec![2, 5, 4, 12]), "a,")];
    assert_eq!(certificate(&unknown, None).subject, "2.5.4.12=#0c02612c");
}

#[test]
fn by_default_only_a_lone_common_name_is_shortened() {
    for (certificate, expected) in [
        (named("admin"), Ok("admin")),
        (
            certificate(&[(OrganizationName, "x"), (CommonName, "admin")], None),
            Ok("CN=admin,O=x"),
        ),
        (named("CN=admin,O=x"), Ok(r"CN=CN\=admin\,O\=x")),
        (named("admin\0x"), Err(InvalidName)),
        (named("*"), Err(InvalidName)),
        (certificate(&[], None), Err(InvalidName)),
    ] {
        let holder = CertificateRules::default().identify(&certificate);
        assert_eq!(holder.map(|holder| holder.principal), expected.map(user));
    }
}

#[test]
fn the_first_rule_that_matches_the_whole_subject_applies() {
    for (rules, expected) in [
        ("DEFAULT", Some("CN=Ada,O=a/b")),
        ("RULE:^CN=(.*?),.*$/$1/L, DEFAULT", Some("ada")),
        ("RULE:O=.*/x/,\n RULE:CN=(.{1,3}),.*/$1/U", Some("ADA")),
        (r"RULE:CN=(.*),O=a\/(.)/$2\/$1_x/", Some("b/Ada_x")),
        ("RULE:CN=Ada/admin/", None),
        ("RULE:CN=Ada|b/admin/", None),
    ] {
        let parsed: PrincipalRules = rules.parse().unwrap();
        assert_eq!(
            parsed.user_name("CN=Ada,O=a/b").as_deref(),
            expected,
            "{rules}"
        );
    }
    let rules = CertificateRules {
        principal_rules: "RULE:O=(.*)/$1/".parse().unwrap(),
        ..CertificateRules::default()
    };
    assert_eq!(rules.identify(&named("ada")), Err(UnmappedSubject));
}

#[test]
fn malformed_and_unsupported_rules_are_refused() {
    for rules in [
        "",
        "DEFAULT x",
        "RULE:a/b",
        "RULE:a/b/X",
        "RULE:(?=a)a/b/",
        "RULE:a)|(b/c/",
    ] {
        assert!(rules.parse::<PrincipalRules>().is_err(), "{rules}");
    }
}

#[test]
fn listed_node_principals_replace_the_node_uri() {
    let nodes = |node_principals| {
        let rules = CertificateRules {
            node_principals,
            ..CertificateRules::default()
        };
        [
            ("a", Some(NODE_URI)),
            ("a", Some("quipu:nodes")),
            (NODE_URI, None),
            ("listed", None),
        ]
        .map(|(name, uri)| {
            rules
                .identify(&certificate(&[(CommonName, name)], uri))
                .unwrap()
                .is_node
        })
    };
    assert_eq!(nodes(Vec::new()), [true, false, false, false]);
    assert_eq!(nodes(vec![user("listed")]), [false, false, false, true]);
}
