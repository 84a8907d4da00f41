//! Checks the rights of a command that a transaction runs later.

use bytes::Bytes;
use quipu_keys::{KeyUser, keyspace::Command};
use quipu_metadata::BrokerError;
use quipu_model::acl::Operation as Right;
use quipu_streams::{Subject, topic_of};

use super::{RedisCalls, StreamError, StreamRequest};
use crate::api::Resource;

impl RedisCalls<'_> {
    /// Returns whether the client can lack a right.
    pub fn has_acls(self) -> bool {
        self.services().access.is_some()
    }

    /// # Errors
    /// Returns an error if the client lacks a right to a command of the keyspace.
    pub fn check_command(self, command: &Command) -> Result<(), BrokerError> {
        let user: &dyn KeyUser = &**self.session.caller();
        let mut needs = command.needs().into_iter();
        needs.try_for_each(|it| user.check(it))
    }

    /// # Errors
    /// Returns an error if the client lacks a right to an operation on a stream.
    pub fn check_operation<O: StreamRequest>(
        self,
        key: &[u8],
        group: &[u8],
    ) -> Result<(), StreamError> {
        let subject = Subject {
            group: Bytes::copy_from_slice(group),
            consumer: Bytes::new(),
        };
        self.authorize(&topic_of(key)?, &subject, O::ON_TOPIC, O::ON_GROUP)
    }

    /// # Errors
    /// Returns an error if the client may not add to a stream.
    pub fn check_addition(self, key: &[u8]) -> Result<(), StreamError> {
        let name = topic_of(key)?;
        Ok(self
            .session
            .check(Right::Write, Resource::Topic(name.as_str()))?)
    }

    /// # Errors
    /// Returns an error if a stream is missing, and the client may not create it.
    pub async fn check_creation(self, key: &[u8]) -> Result<(), StreamError> {
        let name = topic_of(key)?;
        if self.known_topic(&name).is_none() && !self.session.may_create_topic(name.as_str()) {
            self.services().node.controller()?.catch_up().await?;
            if self.known_topic(&name).is_none() {
                self.session.authorize_new_topic(name.as_str())?;
            }
        }
        Ok(())
    }
}
