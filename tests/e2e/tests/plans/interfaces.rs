//! Reviews a change through one interface, and then confirms it.

use std::fs;

use anyhow::{Context, Result, ensure};
use quipu_client::{Change, Client};
use serde_json::{Value, json};

use crate::roles::fronts::{Fronts, exchange};

/// One change, as an interface names it.
pub(super) enum Request {
    Command(String),
    /// The file of `quipu apply --prune`.
    Apply(String),
    /// The fields of the console's form.
    Form(String),
    Http {
        line: String,
        body: Value,
    },
    Rust(Change),
}

/// What an interface has shown, and what confirms it.
pub(super) struct Review {
    pub(super) text: String,
    token: String,
}

pub(super) fn post_form(fronts: &Fronts, fields: &str) -> Result<String> {
    let head = "POST /change HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/x-www-form-urlencoded";
    let request = format!("{head}\r\nContent-Length: {}\r\n\r\n{fields}", fields.len());
    let response = exchange(fronts.broker.http(), &request)?;
    ensure!(response.starts_with("HTTP/1.1 200 "), "{response}");
    Ok(response)
}

pub(super) fn between<'a>(text: &'a str, before: &str, after: &str) -> Option<&'a str> {
    Some(text.split_once(before)?.1.split_once(after)?.0)
}

fn run(fronts: &Fronts, line: &str) -> Result<String> {
    let output = fronts
        .broker
        .client(&Vec::from_iter(line.split(' ')), b"")?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.success(), "{line}: {text}");
    Ok(text)
}

fn apply(fronts: &Fronts, contents: &str, option: &str) -> Result<String> {
    let dir = quipu_tests::scratch()?;
    let file = dir.path().join("cluster.toml");
    fs::write(&file, contents)?;
    let prune = if contents.contains("[prune]") {
        " --prune"
    } else {
        ""
    };
    run(fronts, &format!("apply {}{prune} {option}", file.display()))
}

impl Request {
    pub(super) async fn review(&self, fronts: &Fronts, client: &Client) -> Result<Review> {
        let mut token = String::new();
        let text = match self {
            Self::Command(line) => run(fronts, &format!("{line} --dry-run"))?,
            Self::Apply(contents) => apply(fronts, contents, "--dry-run")?,
            Self::Form(fields) => {
                let page = post_form(fronts, fields)?;
                let plan = between(&page, r#"name="plan" value=""#, "\"").context("no plan")?;
                let name = between(&page, "Type <b>", "</b>").unwrap_or("true");
                token = format!("{fields}&plan={plan}&confirm={name}");
                page
            }
            Self::Http { line, body } => {
                let plan = fronts.http(&format!("{line}?dry_run=true"), body)?["plan"].take();
                token = plan["token"].as_str().context("no plan")?.to_owned();
                plan["losses"].to_string()
            }
            Self::Rust(change) => {
                let plan = client.plans().prepare(change).await?;
                token = plan.token();
                plan.to_string()
            }
        };
        Ok(Review { text, token })
    }

    pub(super) async fn confirm(
        &self,
        fronts: &Fronts,
        client: &Client,
        review: &Review,
    ) -> Result<String> {
        let token = &review.token;
        Ok(match self {
            Self::Command(line) => run(fronts, &format!("{line} --yes"))?,
            Self::Apply(contents) => apply(fronts, contents, "--yes")?,
            Self::Form(_) => post_form(fronts, token)?,
            Self::Http { .. } => {
                (fronts.http("POST /api/v1/plans", &json!({"token": token}))?).to_string()
            }
            Self::Rust(_) => format!("{:?}", client.plans().apply(&token.parse()?).await?),
        })
    }

    /// Returns whether the confirmation carries the plan, so that it can be sent twice.
    pub(super) fn has_token(&self) -> bool {
        !matches!(self, Self::Command(_) | Self::Apply(_))
    }
}
