//! Maps the subject of a certificate to a user name, like Kafka's `ssl.principal.mapping.rules`.

use std::str::FromStr;

use quipu_model::acl::Principal;
use regex::Regex;

/// The reason why a list of rules is invalid.
#[derive(Clone, Debug, thiserror::Error)]
pub enum InvalidRule {
    #[error(
        "a principal rule is malformed: write RULE:pattern/replacement/[L|U] or DEFAULT, separated by commas"
    )]
    Syntax,
    #[error("the pattern of a principal rule is not supported: {0}")]
    Pattern(#[from] regex::Error),
}

#[derive(Clone, Debug)]
enum Rule {
    /// The user name is the whole subject.
    Subject,
    Replace {
        pattern: Regex,
        replacement: String,
        case: fn(&str) -> String,
    },
}

/// A list of rules. The first rule that matches the whole subject applies.
///
/// Without rules, the subject `CN=ada` is the user `ada`. A subject with further attributes is used
/// as a whole, so that equal common names in different organizations stay different users.
#[derive(Clone, Debug, Default)]
pub struct PrincipalRules(Vec<Rule>);

impl PrincipalRules {
    /// Returns the user name for a subject in the format of RFC 2253, if a rule matches.
    pub fn user_name(&self, subject: &str) -> Option<String> {
        if self.0.is_empty() {
            let common_name = subject
                .strip_prefix("CN=")
                .filter(|name| !name.contains(['=', '\\']));
            return Some(common_name.unwrap_or(subject).to_owned());
        }
        self.0.iter().find_map(|rule| match rule {
            Rule::Subject => Some(subject.to_owned()),
            Rule::Replace {
                pattern,
                replacement,
                case,
            } => {
                let mut name = String::new();
                pattern.captures(subject)?.expand(replacement, &mut name);
                Some(case(&name))
            }
        })
    }

    /// Returns the subject that is a second name of `user` in ACLs. Kafka names the holder of a
    /// certificate by its subject, and without rules, ACLs from Kafka must keep their meaning.
    pub(crate) fn subject_of(&self, user: &Principal) -> Option<Principal> {
        let subject = format!("CN={}", user.as_str().strip_prefix("User:")?);
        let is_same_user = self.0.is_empty() && self.user_name(&subject)? == user.name();
        Principal::user(&subject).ok().filter(|_| is_same_user)
    }

    /// Returns the user of a certificate whose subject is `name`, if a rule gives it another name.
    /// An ACL for the subject would not apply to this certificate.
    pub fn renamed(&self, name: &str) -> Option<String> {
        let is_subject = name.starts_with("CN=") || name.contains(",CN=");
        self.user_name(name)
            .filter(|user| is_subject && user != name && !self.0.is_empty())
    }
}

impl FromStr for PrincipalRules {
    type Err = InvalidRule;

    fn from_str(mut text: &str) -> Result<Self, InvalidRule> {
        let grammar = Regex::new(
            r"^\s*(?:DEFAULT|RULE:((?:\\.|[^\\/])*)/((?:\\.|[^\\/])*)/([LU]?))\s*(?:,|$)",
        )?;
        let mut rules = Vec::new();
        while rules.is_empty() || !text.is_empty() {
            let parts = grammar.captures(text).ok_or(InvalidRule::Syntax)?;
            rules.push(match parts.get(1) {
                Some(pattern) => replace_rule(pattern.as_str(), &parts[2], &parts[3])?,
                None => Rule::Subject,
            });
            text = &text[parts[0].len()..];
        }
        Ok(Self(rules))
    }
}

fn replace_rule(pattern: &str, replacement: &str, case: &str) -> Result<Rule, InvalidRule> {
    // An unbalanced `)` must not close the group that anchors the pattern.
    Regex::new(pattern)?;
    // Java ends the number of a group at the first character that is not a digit.
    let replacement = Regex::new(r"\$([0-9]+)")?.replace_all(replacement, "$${${1}}");
    Ok(Rule::Replace {
        pattern: Regex::new(&format!("^(?:{pattern})$"))?,
        replacement: replacement.replace(r"\/", "/"),
        case: match case {
            "L" => str::to_lowercase,
            "U" => str::to_uppercase,
            _ => str::to_owned,
        },
    })
}
