//! Changes of who leads and who votes in a group.

mod abstention;
mod forced_voters;
mod member_changes;
mod transfer;
