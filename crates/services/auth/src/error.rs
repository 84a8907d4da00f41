//! The causes of failed authentications.

/// The reason why a client was not authenticated. It belongs in the audit log. The client must not
/// learn it, because it reveals which users exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthenticationError {
    #[error("the message is malformed")]
    Malformed,
    #[error("the user name is invalid or reserved")]
    InvalidName,
    #[error("the client requested to act as another user")]
    OtherUser,
    #[error("the user does not exist or has no credential for this mechanism")]
    UnknownUser,
    #[error("the password or key is wrong")]
    WrongSecret,
    #[error("the nonce belongs to another exchange")]
    WrongNonce,
    #[error("the token is signed with an unknown key")]
    UnknownKey,
    #[error(
        "the algorithm of the token is not supported: sign with RS256, PS256, ES256, their longer forms, or Ed25519"
    )]
    UnsupportedAlgorithm,
    #[error("the signature of the token is invalid")]
    WrongSignature,
    #[error("the claim `{0}` of the token is missing or not acceptable")]
    Claim(&'static str),
    #[error("no principal rule matches the subject of the certificate")]
    UnmappedSubject,
}
