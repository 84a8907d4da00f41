//! Finds the certificates with which a user or a node keeps its access after a revocation.

use std::{
    collections::HashSet,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use x509_parser::{parse_x509_crl, pem::Pem};

use crate::files;

/// Returns the candidates with the subject of `revoked` that are neither expired nor in `lists`.
pub(super) fn still_valid(
    candidates: Vec<PathBuf>,
    revoked: &Path,
    lists: &Path,
) -> Result<Vec<PathBuf>> {
    let mut serials = HashSet::new();
    for block in Pem::iter_from_buffer(files::read(lists)?.as_bytes()) {
        let block = block?;
        let (_, list) = parse_x509_crl(&block.contents)?;
        serials.extend(
            list.iter_revoked_certificates()
                .map(|entry| entry.serial().clone()),
        );
    }
    let revoked = first_certificate(revoked)?;
    let revoked = revoked.parse_x509()?;
    let mut valid = Vec::new();
    for path in candidates {
        let block = first_certificate(&path)?;
        let other = block.parse_x509()?;
        if other.subject() == revoked.subject()
            && other.validity().is_valid()
            && !serials.contains(&other.serial)
        {
            valid.push(path);
        }
    }
    Ok(valid)
}

fn first_certificate(path: &Path) -> Result<Pem> {
    Pem::iter_from_buffer(files::read(path)?.as_bytes())
        .map_while(Result::ok)
        .find(|block| block.label == "CERTIFICATE")
        .with_context(|| format!("{} contains no certificate", path.display()))
}
