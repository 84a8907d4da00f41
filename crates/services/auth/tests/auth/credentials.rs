//! PLAIN, OAUTHBEARER and `Authorization` headers.

use base64::{Engine, prelude::BASE64_STANDARD};
use quipu_auth::{
    AuthenticationError::{self, InvalidName, Malformed, OtherUser},
    Credentials, ExposeSecret, ScramHash,
};

use crate::credential;

type Parsed<T> = Result<T, AuthenticationError>;

/// Checks the user and the secret of each message, and that `Debug` omits the secret.
fn check(parse: fn(&[u8]) -> Parsed<Credentials>, cases: &[(&str, Parsed<[&str; 2]>)]) {
    for (message, expected) in cases {
        let parsed = parse(message.as_bytes());
        let fields = match &parsed {
            Ok(Credentials::Password { user, password }) => {
                Ok([user.name(), password.expose_secret()])
            }
            Ok(Credentials::Token { token, acts_as }) => Ok([
                acts_as.as_ref().map_or("", |user| user.name()),
                token.expose_secret(),
            ]),
            Err(error) => Err(*error),
        };
        assert_eq!(fields, *expected, "{message:?}");
        assert!(!fields.is_ok_and(|[_, secret]| format!("{parsed:?}").contains(secret)));
    }
}

#[test]
fn plain_cannot_act_as_another_user() {
    check(
        Credentials::from_plain,
        &[
            ("\0Zoë\0pä55", Ok(["Zoë", "pä55"])),
            ("ada\0ada\0pä55", Ok(["ada", "pä55"])),
            ("admin\0ada\0pä55", Err(OtherUser)),
            ("admin\0\0pä55", Err(OtherUser)),
            ("\0*\0pä55", Err(InvalidName)),
            ("ada\0pä55", Err(Malformed)),
        ],
    );
}

#[test]
fn oauthbearer_yields_the_token_and_the_requested_user() {
    check(
        Credentials::from_oauthbearer,
        &[
            ("n,,\x01auth=Bearer a.b.c\x01\x01", Ok(["", "a.b.c"])),
            (
                "n,a=ada,\x01host=h\x01auth=bearer a.b.c\x01\x01",
                Ok(["ada", "a.b.c"]),
            ),
            ("n,,\x01auth=Basic a.b.c\x01\x01", Err(Malformed)),
            ("\x01", Err(Malformed)),
        ],
    );
}

#[test]
fn a_header_contains_a_password_or_a_token() {
    let basic = |pair: &str| format!("basic {}", BASE64_STANDARD.encode(pair));
    check(
        Credentials::from_header,
        &[
            (&basic("Zoë:1:2"), Ok(["Zoë", "1:2"])),
            (&basic("ada"), Err(Malformed)),
            (&basic(":1"), Err(InvalidName)),
            ("Basic ada:1", Err(Malformed)),
            ("Bearer a.b.c", Ok(["", "a.b.c"])),
            ("Digest a.b.c", Err(Malformed)),
        ],
    );
}

#[test]
fn only_the_right_password_is_remembered() {
    let stored = credential(ScramHash::Sha256, "secret");
    let wrong = ["", "Secret", "secret\0"];
    assert_eq!(
        wrong.map(|it| stored.verify_password(&it.into())),
        [false; 3]
    );
    assert_eq!(stored.verify_known_password(&"secret".into()), None);
    assert!(stored.verify_password(&"secret".into()));
    assert_eq!(stored.verify_known_password(&"secret".into()), Some(true));
    assert_eq!(
        wrong.map(|it| stored.verify_known_password(&it.into())),
        [Some(false); 3]
    );
}
