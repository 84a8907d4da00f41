//! The requests that a mirror sends, their versions, and their frames.

use std::ops::RangeInclusive;

use bytes::Bytes;
use quipu_broker::mirror::CLIENT_ID;

use crate::wire::{
    Call, DecodeError, Reader, Writer,
    messages::{self, request_header::RequestHeader},
};

/// A request that a mirror sends.
pub(super) trait Request: Call<Response: Send> + Sync {
    /// The versions whose fields the mirror fills in and understands.
    const USABLE: RangeInclusive<i16>;
}

macro_rules! requests {
    ($($module:ident::$name:ident $versions:expr,)*) => {
        $(impl Request for messages::$module::$name {
            const USABLE: RangeInclusive<i16> = $versions;
        })*

        const PROBES: &[fn(usize, &mut Reader) -> bool] = &[$(probe::<messages::$module::$name>,)*];
    };
}

requests! {
    api_versions_request::ApiVersionsRequest 0..=0,
    describe_acls_request::DescribeAclsRequest 1..=3,
    describe_client_quotas_request::DescribeClientQuotasRequest 0..=1,
    describe_configs_request::DescribeConfigsRequest 1..=4,
    describe_groups_request::DescribeGroupsRequest 0..=5,
    describe_log_dirs_request::DescribeLogDirsRequest 1..=4,
    describe_share_group_offsets_request::DescribeShareGroupOffsetsRequest 0..=0,
    describe_user_scram_credentials_request::DescribeUserScramCredentialsRequest 0..=0,
    fetch_request::FetchRequest 7..=13,
    list_groups_request::ListGroupsRequest 0..=5,
    list_offsets_request::ListOffsetsRequest 1..=7,
    metadata_request::MetadataRequest 4..=12,
    offset_fetch_request::OffsetFetchRequest 2..=9,
    sasl_authenticate_request::SaslAuthenticateRequest 0..=2,
    sasl_handshake_request::SaslHandshakeRequest 1..=1,
}

/// Returns the frame of a request, with its length.
pub(super) fn encode<R: Request>(request: &R, version: i16, correlation_id: i32) -> Vec<u8> {
    let (key, _, flexible_from) = R::API;
    let header = RequestHeader {
        request_api_key: key,
        request_api_version: version,
        correlation_id,
        client_id: Some(CLIENT_ID.into()),
    };
    let mut writer = Writer::default();
    header.encode(&mut writer, 1 + i16::from(version >= flexible_from));
    request.write(&mut writer, version);
    writer.into_frame().concat()
}

/// Decodes what follows the correlation id of a response.
pub(super) fn decode<R: Request>(
    reader: &mut Reader,
    version: i16,
) -> Result<R::Response, DecodeError> {
    let (_, _, flexible_from) = R::API;
    if version >= flexible_from {
        reader.tags(|_, _| Ok(false))?;
    }
    R::read(reader, version)
}

fn probe<R: Request>(choice: usize, reader: &mut Reader) -> bool {
    let version = R::USABLE.start() + (choice % R::USABLE.count()) as i16;
    decode::<R>(reader, version).is_ok()
}

/// Decodes a response of a mirror's source, for fuzz tests. `choice` selects the request and its
/// version. Returns the memory of the array elements in bytes, or `None` if `body` is malformed.
pub fn try_decode_response(choice: usize, body: Bytes) -> Option<usize> {
    let mut reader = Reader::new(body);
    let is_valid = PROBES[choice % PROBES.len()](choice / PROBES.len(), &mut reader);
    is_valid.then(|| reader.element_bytes())
}
