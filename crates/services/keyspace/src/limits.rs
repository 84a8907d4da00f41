//! The sizes of values and steps.

use crate::reply::Error;

/// The limit for the records of a step with its reply, whatever the settings are.
pub(crate) const MAX_STEP_BYTES: usize = 1 << 30;

const VALUE_SETTING: &str = "quipu.keyspace.max.value.bytes";

/// The limits that follow from the settings of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// A string, an element or a message.
    pub value_bytes: usize,
    /// The records of a step, together with its reply.
    pub(crate) step_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self::new(1 << 20, 0)
    }
}

impl Limits {
    /// A step can write all that the keyspace holds, and return it.
    pub fn new(value_bytes: usize, keyspace_bytes: usize) -> Self {
        let bytes = keyspace_bytes.max(2 * value_bytes);
        Self {
            value_bytes,
            step_bytes: 2 * bytes.clamp(32 << 20, MAX_STEP_BYTES / 2),
        }
    }

    /// Returns the limit for a command on the wire.
    pub fn command_bytes(self) -> usize {
        (self.value_bytes + (1 << 20)).max(16 << 20)
    }

    /// Returns the limit for the commands of a transaction.
    pub fn transaction_bytes(self) -> usize {
        2 * self.command_bytes()
    }

    /// A reply can exceed this only by what its step has written.
    pub(crate) fn reply_bytes(self) -> usize {
        self.command_bytes()
    }

    pub(crate) fn script_bytes(self) -> usize {
        (self.step_bytes / 2).max(64 << 20)
    }

    pub(crate) fn long_reply(self) -> Error {
        Error::limit(format_args!(
            "the reply exceeds {} MiB: ask for fewer keys or elements",
            self.reply_bytes() >> 20
        ))
    }

    /// Returns the error for a command that exceeds [`Limits::command_bytes`], or has too many
    /// words.
    pub fn long_command(self, max_words: usize) -> Error {
        Error::limit(format_args!(
            "the command exceeds {} MiB or {max_words} arguments: send a smaller one, or raise \
             {VALUE_SETTING}",
            self.command_bytes() >> 20
        ))
    }

    /// `has` is the verb for the error.
    pub(crate) fn check_value(self, has: &str, bytes: u64) -> Result<(), Error> {
        match bytes <= self.value_bytes as u64 {
            true => Ok(()),
            false => Err(Error::limit(format_args!(
                "the value {has} {bytes} bytes: use at most {}, or raise {VALUE_SETTING}",
                self.value_bytes
            ))),
        }
    }

    pub(crate) fn check_step(self, bytes: usize) -> Result<(), Error> {
        match bytes <= self.step_bytes {
            true => Ok(()),
            false => Err(Error::limit(format_args!(
                "the changes and their reply exceed {} MiB, so nothing was changed: use several \
                 smaller commands, transactions or scripts, or raise quipu.keyspace.max.bytes",
                self.step_bytes >> 20
            ))),
        }
    }
}
