//! `quipu schema import`.

use std::io::Write;

use anyhow::{Context, Result, ensure};
use quipu_client::{ErrorKind, ErrorReason, SchemaRegistry};
use quipu_registry::RestClient;

use crate::{progress, table::escape, terminal::stdout};

pub(super) async fn run(registry: &SchemaRegistry, url: &str, is_dry_run: bool) -> Result<()> {
    let source = RestClient::new(url, "--from")?;
    progress::show("reading the registry")?;
    let contents = source.contents().await;
    progress::show("")?;
    let contents = contents?;
    for warning in &contents.warnings {
        eprintln!("warning: {}", escape(warning));
    }
    let (versions, levels) = (contents.versions.len(), contents.levels.len());
    if is_dry_run {
        writeln!(
            stdout(),
            "{source} has versions: {versions}, compatibility levels: {levels}"
        )?;
        eprintln!("nothing was changed");
        return Ok(());
    }

    let (mut new, mut refused) = (0, 0);
    for (done, version) in contents.versions.into_iter().enumerate() {
        let name = format!(
            "version {} of subject {:?}",
            version.version, version.subject
        );
        progress::show(&format!("{done} of {versions} versions"))?;
        let imported = async { registry.import(version.try_into()?).await }.await;
        progress::show("")?;
        match accepted(imported, &name)? {
            Some(is_new) => new += usize::from(is_new),
            None => refused += 1,
        }
    }
    let present = versions - new - refused;
    for (subject, level) in &contents.levels {
        let subject = Some(subject.as_str()).filter(|it| !it.is_empty());
        let set = registry.set_compatibility(subject, level).await;
        let name = format!("the level of {}", subject.unwrap_or("the registry"));
        refused += usize::from(accepted(set, &name)?.is_none());
    }
    // A closed pipe must not hide the refusals.
    let printed = writeln!(
        stdout(),
        "imported versions: {new}, already present: {present}"
    );
    ensure!(
        refused == 0,
        "{refused} of the entries of {source} were refused: the cluster's registry cannot decode their records, so keep using --registry for them"
    );
    Ok(printed?)
}

/// Reports a refusal that concerns only one entry. Any other error ends the import.
fn accepted<T>(result: quipu_client::Result<T>, name: &str) -> Result<Option<T>> {
    match result {
        Err(error)
            if error.is(ErrorReason::InvalidRequest)
                || error.kind() == ErrorKind::InvalidArgument =>
        {
            eprintln!("refused {}", escape(&format!("{name}: {error}")));
            Ok(None)
        }
        other => other
            .map(Some)
            .with_context(|| format!("the import has stopped at {name}, and can be repeated")),
    }
}
