//! Zig-zag varints, which encode the fields of records. Each byte has seven bits, the lowest ones
//! first.

use super::RecordProblem;

/// The maximum length of an encoded 32-bit number, in bytes.
pub(super) const MAX_LEN_32: usize = 5;

/// Removes a 32-bit number from the start of `bytes` and returns it.
#[inline(always)]
pub(super) fn take_i32(bytes: &mut &[u8]) -> Result<i32, RecordProblem> {
    let raw = take::<{ u32::BITS }>(bytes)? as u32;
    Ok((raw >> 1) as i32 ^ -((raw & 1) as i32))
}

/// Removes a 64-bit number from the start of `bytes` and returns it.
#[inline(always)]
pub(super) fn take_i64(bytes: &mut &[u8]) -> Result<i64, RecordProblem> {
    let raw = take::<{ u64::BITS }>(bytes)?;
    Ok((raw >> 1) as i64 ^ -((raw & 1) as i64))
}

#[inline(always)]
fn take<const BITS: u32>(bytes: &mut &[u8]) -> Result<u64, RecordProblem> {
    // Nearly all fields of records take one or two bytes.
    match *bytes {
        [first, rest @ ..] if *first < 0x80 => {
            *bytes = rest;
            Ok((*first).into())
        }
        [first, second, rest @ ..] if *second < 0x80 => {
            *bytes = rest;
            Ok(u64::from(*first & 0x7f) | u64::from(*second) << 7)
        }
        _ => take_long::<BITS>(bytes),
    }
}

#[cold]
fn take_long<const BITS: u32>(bytes: &mut &[u8]) -> Result<u64, RecordProblem> {
    let mut value = 0;
    let mut shift = 0;
    for (at, &byte) in bytes.iter().enumerate() {
        let bits = u64::from(byte & 0x7f);
        if shift >= BITS || (shift + 7 > BITS && bits >> (BITS - shift) != 0) {
            return Err(RecordProblem::BadVarint);
        }
        value |= bits << shift;
        if byte < 0x80 {
            *bytes = &bytes[at + 1..];
            return Ok(value);
        }
        shift += 7;
    }
    Err(RecordProblem::Truncated)
}

const fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

/// Encodes a number and appends it to `out`. A number that fits in 32 bits has the same encoding as
/// an `i32` and as an `i64`.
pub(super) fn put(out: &mut Vec<u8>, value: i64) {
    let mut raw = zigzag(value);
    while raw >= 0x80 {
        out.push(raw as u8 | 0x80);
        raw >>= 7;
    }
    out.push(raw as u8);
}

/// Returns the number of bytes that [`put`] writes.
pub(super) const fn len(value: i64) -> usize {
    let bits = 64 - (zigzag(value) | 1).leading_zeros();
    bits.div_ceil(7) as usize
}

#[cfg(test)]
mod tests {
    use super::{RecordProblem, len, put, take_i32, take_i64};

    #[test]
    fn varints_round_trip_with_predicted_length() {
        let edges = (0..63).flat_map(|bit| [1i64 << bit, (1 << bit) - 1, -(1 << bit)]);
        for value in edges.chain([i64::MIN, i64::MAX]) {
            let mut bytes = Vec::new();
            put(&mut bytes, value);
            assert_eq!(bytes.len(), len(value), "{value}");
            assert_eq!(take_i64(&mut bytes.as_slice()), Ok(value));
            let narrow = i32::try_from(value).map_err(|_| RecordProblem::BadVarint);
            assert_eq!(take_i32(&mut bytes.as_slice()), narrow, "{value}");
            let cut = &bytes[..bytes.len() - 1];
            assert_eq!(take_i64(&mut &*cut), Err(RecordProblem::Truncated));
        }
    }

    #[test]
    fn unterminated_varint_is_rejected() {
        let endless = [0xff; 64];
        assert_eq!(take_i32(&mut &endless[..]), Err(RecordProblem::BadVarint));
        assert_eq!(take_i64(&mut &endless[..]), Err(RecordProblem::BadVarint));
    }
}
