//! The limit at which a partition refuses records.

use quipu_model::Offset;

use crate::group::GroupId;

/// The high watermark from which a partition must refuse records.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FullAt {
    pub offset: Offset,
    pub group: GroupId,
    pub lack: Lack,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lack {
    /// The group has its maximum length.
    Length,
    /// The group could not keep the ids or the delivery times of further records.
    Memory,
}
