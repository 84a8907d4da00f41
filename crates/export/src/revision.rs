//! Stores a changed manifest, if its columns hold the stored values.

use anyhow::{Context, Result, bail, ensure};
use quipu_columnar::Change;
use quipu_options::ExportArgs;

use crate::{
    amendment::Amendment, destination::Destination, manifest::Manifest, report::command_with, rows,
    store::Write, task::Task,
};

/// Does nothing if another exporter has changed the manifest since the task was made.
pub(crate) async fn amend(
    destination: &mut Destination,
    task: &Task,
    amendments: &[Amendment],
) -> Result<()> {
    let (place, stored) = (destination.place(), destination.read_manifest().await?);
    let stored =
        stored.with_context(|| format!("the export in {place} was removed: start it again"))?;
    if stored != task.manifest {
        return Ok(());
    }
    let mut manifest = stored.clone();
    amendments.iter().for_each(|it| it.apply(&mut manifest));
    ensure!(
        manifest != stored,
        "the export in {place} cannot pass its next record: use another {}",
        place.option
    );
    store(destination, Some(&stored), &mut manifest, &task.args)
        .await
        .map(drop)
}

/// Replaces the manifest that was read last, and says what has changed.
pub(crate) async fn store(
    destination: &mut Destination,
    stored: Option<&Manifest>,
    manifest: &mut Manifest,
    args: &ExportArgs,
) -> Result<Write> {
    if stored == Some(manifest) {
        return Ok(Write::Done);
    }
    manifest.raise_version();
    let changes = match stored {
        Some(stored) => choose_types(destination, stored, manifest, args).await?,
        None => Vec::new(),
    };
    let written = destination.write_manifest(manifest, &changes).await;
    let converted = changes.iter().find(|it| it.converts_values());
    let written = match converted {
        Some(change) => written.with_context(|| refusal(change, args))?,
        None => written?,
    };
    if written == Write::Done {
        let place = destination.place();
        let (added, changed): (Vec<_>, Vec<_>) =
            changes.iter().partition(|it| it.earlier_type().is_none());
        if !added.is_empty() {
            eprintln!(
                "added the columns {:?} to {place}",
                Vec::from_iter(added.iter().map(|it| &it.column))
            );
        }
        changed
            .iter()
            .for_each(|it| eprintln!("changed {it} in {place}"));
        let [earlier, rules] = [stored, Some(&*manifest)]
            .map(|it| it.and_then(Manifest::schema).unwrap_or_default().rules);
        for Change { field, .. } in changed {
            let was_fixed = earlier.pinned.contains(field) || args.decode.schema.is_some();
            if was_fixed && (earlier.freezes(field) || !rules.widening.contains(field)) {
                eprintln!(
                    "warning: the values of {field:?} that did not fit its earlier type stay in _rest of their rows: export to another {} to have them in the column",
                    place.option
                );
            }
        }
        for gap in &manifest.history.gaps[stored.map_or(0, |it| it.history.gaps.len())..] {
            let partition = gap
                .partition
                .map(|it| format!(" in partition {it}"))
                .unwrap_or_default();
            eprintln!(
                "warning: {place} has stored a gap{partition}: {}",
                gap.reason
            );
        }
    }
    Ok(written)
}

/// Returns the changes of the columns, after making sure that they hold the stored values.
async fn choose_types(
    destination: &Destination,
    stored: &Manifest,
    manifest: &mut Manifest,
    args: &ExportArgs,
) -> Result<Vec<Change>> {
    let (Some(earlier), Some(mut schema)) = (stored.schema(), manifest.schema()) else {
        return Ok(Vec::new());
    };
    loop {
        let changes = schema.changes_since(&earlier);
        let converted: Vec<_> = changes.iter().filter(|it| it.converts_values()).collect();
        if let Some(change) = converted.iter().find(|it| it.is_invisible()) {
            bail!(
                "cannot change {change}, because its rows have the other form of text: use another {}",
                destination.place().option
            );
        }
        let (mut unfit, columns) = (None, rows::columns(&schema));
        if !converted.is_empty() {
            for file in destination.files(stored).await? {
                if unfit.is_none() {
                    unfit = file
                        .find_unfit(&columns, &converted, &manifest.notation)
                        .await?;
                }
            }
        }
        let Some(unfit) = unfit else {
            manifest.set_schema(schema);
            return Ok(changes);
        };
        let change = converted
            .iter()
            .find(|it| it.column == unfit.column)
            .unwrap_or(&converted[0]);
        let is_chosen = args.decode.schema.is_some() || schema.rules.freezes(&change.field);
        if is_chosen || !schema.keep_digits(change) {
            return Err(unfit).context(refusal(change, args));
        }
    }
}

fn refusal(change: &Change, args: &ExportArgs) -> String {
    let choice = format!(
        "{}={}",
        change.field,
        change.earlier_type().unwrap_or_default()
    );
    let command = command_with(args, &["--column", &choice]);
    format!("cannot change {change} (to keep its type and put other values in _rest, {command})")
}
