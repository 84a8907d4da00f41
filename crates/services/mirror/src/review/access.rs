//! The rights, the users and the quotas that clients have at the source, and would lack here.

use std::collections::BTreeSet;

use quipu_metadata::decode_acl;
use quipu_model::acl::{Acl, Permission, Principal};
use quipu_proto::v1::MirrorState;

use super::{Concerns, Review, concern};
use crate::source::{CLIENT_ID, QuotaEntity, SourceErrorKind};

pub(super) async fn rights(review: &Review<'_>) -> Concerns {
    let (stored, name) = (&review.mirror.stored, &review.mirror.spec.name);
    let listed = match review.source.acls().await {
        Err(error) if error.kind == SourceErrorKind::Absent => return Ok(Vec::new()),
        listed => listed?,
    };
    let (mut theirs, mut found) = (BTreeSet::new(), Vec::new());
    for acl in listed {
        match acl {
            Ok(acl) => drop(theirs.insert(acl)),
            Err(error) => {
                let remedy = "grant a similar right with `quipu acl allow`";
                found.push(concern("lost_right", "", error.message, remedy));
            }
        }
    }
    let is_here = |it: &Acl| review.image.policy.acls.contains(it);
    let allows = |it: &Acl| it.permission == Permission::Allow;
    let is_open = stored.state() < MirrorState::Stopping;
    let follows = review.mirror.spec.copies_acls && is_open;
    let mut add = |acl: &Acl, text: &str, remedy: &str| {
        found.push(concern(
            "lost_right",
            acl.principal.as_str(),
            format!("{text}: {acl}"),
            remedy,
        ));
    };

    // The fences that were copied, and those that the promotion will copy.
    let mut fences: BTreeSet<_> = stored.fences.iter().flat_map(decode_acl).collect();
    fences.retain(|it| allows(it) != is_here(it));
    if follows {
        let copied = stored.acls.iter().flat_map(decode_acl);
        fences.extend(copied.filter(|it| allows(it) && !theirs.contains(it)));
        fences.extend(
            theirs
                .iter()
                .filter(|it| !allows(it) && !is_here(it))
                .cloned(),
        );
        fences.retain(|it| allows(it) != theirs.contains(it));
    }
    let mut remedy = "if the client needs the right here, restore it with `quipu acl`".to_owned();
    if follows {
        remedy += &format!(", after `quipu mirror resume {name} --acls=false`");
    }
    for acl in &fences {
        let text = match allows(acl) {
            true => "the source has removed a right, and the mirror copies that",
            false => "the source has added a denial, and the mirror copies that",
        };
        add(acl, text, &remedy);
    }
    let remedy = match is_open {
        true => format!(
            "copy the ACLs with `quipu mirror resume {name} --acls`, or grant it with `quipu acl allow`"
        ),
        false => "grant it with `quipu acl allow`".to_owned(),
    };
    let is_lost = |it: &&Acl| {
        !follows && allows(it) && !is_here(it) && !is_mirror(review, it.principal.name())
    };
    for acl in theirs.iter().filter(is_lost) {
        add(acl, "a right exists only at the source", &remedy);
    }
    Ok(found)
}

/// Nothing needs the mirror's own login here.
fn is_mirror(review: &Review<'_>, user: &str) -> bool {
    review
        .mirror
        .spec
        .source
        .as_ref()
        .is_some_and(|it| it.user == user)
}

pub(super) async fn users(review: &Review<'_>) -> Concerns {
    let is_here =
        |name: &str| Principal::user(name).is_ok_and(|it| review.image.policy.user(&it).is_some());
    let mut users = review.source.users().await?;
    users.retain(|it| !is_here(it) && !is_mirror(review, it));
    let remedy = "create it with `quipu user create`. Passwords cannot be copied";
    let each = users.iter().map(|name| {
        concern(
            "missing_user",
            name,
            format!("user {name:.249} exists only at the source"),
            remedy,
        )
    });
    Ok(each.collect())
}

pub(super) async fn quotas(review: &Review<'_>) -> Concerns {
    let mut ours = BTreeSet::new();
    for quota in review.image.quotas.list() {
        let has_client = quota.user.as_ref().is_none_or(|it| it.per_client_id);
        let client = has_client.then(|| ("client-id".to_owned(), quota.client_id));
        let user = quota.user.map(|it| ("user".to_owned(), it.name));
        ours.insert(QuotaEntity::from_iter(client.into_iter().chain(user)));
    }
    for quota in review.image.connection_quotas.list() {
        ours.insert(QuotaEntity::from([("ip".to_owned(), quota.address)]));
    }
    let mut theirs = review.source.quotas().await?;
    theirs.retain(|it| {
        let mut names = it.values().flatten();
        !ours.contains(it) && !names.any(|it| it == CLIENT_ID || is_mirror(review, it))
    });
    let each = theirs.iter().map(|entity| {
        let parts = entity.iter().map(|(kind, name)| match name {
            Some(name) => format!("{kind:.20} {name:.249}"),
            None => format!("the default {kind:.20}"),
        });
        let subject = parts.collect::<Vec<_>>().join(" and ");
        let problem = format!("the quota of {subject} exists only at the source");
        concern(
            "missing_quota",
            &subject,
            problem,
            "set it with `quipu quota set`",
        )
    });
    Ok(each.collect())
}
