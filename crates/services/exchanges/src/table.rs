//! Field tables. They stay in their wire form, so a table needs no more memory than its bytes.
//!
//! The types are RabbitMQ's: unlike in the specification, `s` is a 16-bit integer, `l` is signed,
//! and `x` is a byte array.

use bytes::{BufMut, Bytes};

/// The maximum nesting of tables and arrays. It bounds the recursion.
const MAX_DEPTH: usize = 32;

/// The reason why bytes are not a table or a list of properties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error("a field ends early")]
    Truncated,
    #[error("a field has the unknown type 0x{0:02x}")]
    UnknownType(u8),
    #[error("tables and arrays are nested more than {MAX_DEPTH} deep")]
    TooDeep,
    #[error("bytes follow the last field")]
    TrailingBytes,
    #[error("a name is not valid UTF-8")]
    NotText,
}

/// A valid table, without its length.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table(Bytes);

/// A valid value of a table or an array.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    kind: u8,
    /// Without a length.
    data: Bytes,
}

/// Returns the size of a type, or `None` if each value starts with its length.
fn width(kind: u8) -> Result<Option<usize>, Malformed> {
    Ok(Some(match kind {
        b'V' => 0,
        b't' | b'b' | b'B' => 1,
        b's' | b'u' => 2,
        b'I' | b'i' | b'f' => 4,
        b'D' => 5,
        b'l' | b'L' | b'd' | b'T' => 8,
        b'S' | b'x' | b'A' | b'F' => return Ok(None),
        _ => return Err(Malformed::UnknownType(kind)),
    }))
}

pub(crate) fn take<'a>(bytes: &mut &'a [u8], count: usize) -> Result<&'a [u8], Malformed> {
    bytes.split_off(..count).ok_or(Malformed::Truncated)
}

/// Takes bytes whose number is in the `prefix` bytes before them.
pub(crate) fn take_prefixed<'a>(
    bytes: &mut &'a [u8],
    prefix: usize,
) -> Result<&'a [u8], Malformed> {
    let count = unsigned(take(bytes, prefix)?);
    take(bytes, count as usize)
}

pub(crate) fn unsigned(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0, |number, byte| number << 8 | u64::from(*byte))
}

fn take_value<'a>(bytes: &mut &'a [u8]) -> Result<(u8, &'a [u8]), Malformed> {
    let kind = take(bytes, 1)?[0];
    let data = match width(kind)? {
        Some(count) => take(bytes, count)?,
        None => take_prefixed(bytes, 4)?,
    };
    Ok((kind, data))
}

fn check(kind: u8, mut data: &[u8], depth: usize) -> Result<(), Malformed> {
    if !matches!(kind, b'F' | b'A') {
        return Ok(());
    }
    if depth >= MAX_DEPTH {
        return Err(Malformed::TooDeep);
    }
    while !data.is_empty() {
        if kind == b'F' {
            take_prefixed(&mut data, 1)?;
        }
        let (inner, value) = take_value(&mut data)?;
        check(inner, value, depth + 1)?;
    }
    Ok(())
}

impl Table {
    /// # Errors
    /// Returns an error if the bytes are not a table.
    pub fn parse(bytes: Bytes) -> Result<Self, Malformed> {
        check(b'F', &bytes, 0).map(|()| Self(bytes))
    }

    /// Reads a table that was checked before it was stored.
    pub(crate) fn stored(bytes: &Bytes) -> Self {
        Self::parse(bytes.clone()).unwrap_or_default()
    }

    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    pub fn iter(&self) -> impl Iterator<Item = (Bytes, Value)> + '_ {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let name = take_prefixed(&mut rest, 1).ok()?;
            let (kind, data) = take_value(&mut rest).ok()?;
            let data = self.0.slice_ref(data);
            Some((self.0.slice_ref(name), Value { kind, data }))
        })
    }

    pub fn get(&self, name: impl AsRef<[u8]>) -> Option<Value> {
        self.iter().find(|it| it.0 == name.as_ref()).map(|it| it.1)
    }

    /// Returns a writer with all fields except some.
    pub fn without(&self, names: &[&str]) -> TableWriter {
        let kept = self
            .iter()
            .filter(|it| names.iter().all(|name| it.0 != name));
        kept.fold(TableWriter::default(), |writer, (name, value)| {
            writer.with(name, &value)
        })
    }

    /// Returns a form that does not depend on the order of the fields or the widths of numbers.
    pub(crate) fn canonical(&self) -> Self {
        let mut fields: Vec<_> = self.iter().collect();
        fields.sort_by(|a, b| a.0.cmp(&b.0));
        let mut writer = TableWriter::default();
        for (name, value) in fields {
            writer = writer.with(name, &value.as_integer().map_or(value, Value::integer));
        }
        writer.finish()
    }
}

#[derive(Debug, Default)]
pub struct TableWriter(Vec<u8>);

impl TableWriter {
    /// Adds a field. Its name is cut after 255 bytes.
    #[must_use]
    pub fn with(mut self, name: impl AsRef<[u8]>, value: &Value) -> Self {
        let name = name.as_ref();
        let name = &name[..name.len().min(u8::MAX.into())];
        self.0.push(name.len() as u8);
        self.0.extend_from_slice(name);
        value.write(&mut self.0);
        self
    }

    pub fn finish(self) -> Table {
        Table(self.0.into())
    }
}

impl Value {
    fn new(kind: u8, data: &[u8]) -> Self {
        Self {
            kind,
            data: Bytes::copy_from_slice(data),
        }
    }

    pub fn text(text: impl Into<Bytes>) -> Self {
        Self {
            kind: b'S',
            data: text.into(),
        }
    }

    pub fn integer(number: i64) -> Self {
        Self::new(b'l', &number.to_be_bytes())
    }

    pub fn boolean(value: bool) -> Self {
        Self::new(b't', &[value.into()])
    }

    pub fn table(table: Table) -> Self {
        Self {
            kind: b'F',
            data: table.0,
        }
    }

    pub(crate) fn double(number: f64) -> Self {
        Self::new(b'd', &number.to_be_bytes())
    }

    pub(crate) fn void() -> Self {
        Self::new(b'V', &[])
    }

    pub(crate) fn timestamp(seconds: i64) -> Self {
        Self::new(b'T', &seconds.to_be_bytes())
    }

    pub(crate) fn array(values: impl IntoIterator<Item = Self>) -> Self {
        let mut data = Vec::new();
        values.into_iter().for_each(|it| it.write(&mut data));
        Self {
            kind: b'A',
            data: data.into(),
        }
    }

    pub(crate) fn kind(&self) -> u8 {
        self.kind
    }

    fn write(&self, out: &mut Vec<u8>) {
        out.push(self.kind);
        if width(self.kind) == Ok(None) {
            out.put_u32(self.data.len() as u32);
        }
        out.extend_from_slice(&self.data);
    }

    pub fn as_integer(&self) -> Option<i64> {
        let (number, unused) = (|| unsigned(&self.data), || 64 - 8 * self.data.len());
        match self.kind {
            b'B' | b'u' | b'i' => Some(number().cast_signed()),
            b'b' | b's' | b'I' | b'l' | b'L' => {
                Some((number() << unused()).cast_signed() >> unused())
            }
            _ => None,
        }
    }

    pub fn as_boolean(&self) -> Option<bool> {
        (self.kind == b't').then(|| self.data[0] != 0)
    }

    pub(crate) fn as_double(&self) -> Option<f64> {
        match self.kind {
            b'f' => Some(f32::from_bits(unsigned(&self.data) as u32).into()),
            b'd' => Some(f64::from_bits(unsigned(&self.data))),
            _ => None,
        }
    }

    pub(crate) fn as_decimal(&self) -> Option<f64> {
        let (scale, digits) = self.data.split_first().filter(|_| self.kind == b'D')?;
        Some(f64::from(unsigned(digits) as i32) / 10_f64.powi((*scale).into()))
    }

    pub fn as_bytes(&self) -> Option<&Bytes> {
        matches!(self.kind, b'S' | b'x').then_some(&self.data)
    }

    pub fn as_text(&self) -> Option<&str> {
        str::from_utf8(self.as_bytes()?).ok()
    }

    pub fn as_table(&self) -> Option<Table> {
        (self.kind == b'F').then(|| Table(self.data.clone()))
    }

    pub(crate) fn as_array(&self) -> Option<impl Iterator<Item = Self> + '_> {
        let mut rest = &self.data[..];
        let next = move || {
            let (kind, data) = take_value(&mut rest).ok()?;
            Some(Self {
                kind,
                data: self.data.slice_ref(data),
            })
        };
        (self.kind == b'A').then(|| std::iter::from_fn(next))
    }

    /// Compares two values regardless of the widths of numbers, which depend on the client.
    pub(crate) fn is_equivalent(&self, other: &Self) -> bool {
        match (self.as_integer(), self.as_bytes()) {
            (Some(number), _) => other.as_integer() == Some(number),
            (_, Some(bytes)) => other.as_bytes() == Some(bytes),
            _ => self == other,
        }
    }

    /// Returns the value for the header of a record: text for numbers and Booleans, and otherwise
    /// the bytes of AMQP.
    pub(crate) fn to_header(&self) -> Bytes {
        let text = match self.kind {
            b'T' => Some(unsigned(&self.data).to_string()),
            b't' => self.as_boolean().map(|it| it.to_string()),
            b'f' | b'd' => self.as_double().map(|it| it.to_string()),
            _ => self.as_integer().map(|it| it.to_string()),
        };
        text.map_or_else(|| self.data.clone(), Bytes::from)
    }

    /// Reverses [`Self::to_header`]. A Kafka client can write any bytes, which then stay a string.
    pub(crate) fn from_header(kind: u8, header: Bytes) -> Self {
        let text = || str::from_utf8(&header).ok();
        let typed = || match (kind, width(kind).ok()?) {
            (b't', _) => Some(Self::boolean(text()?.parse().ok()?)),
            (b'f', _) => Some(Self::new(
                kind,
                &(text()?.parse::<f64>().ok()? as f32).to_be_bytes(),
            )),
            (b'd', _) => Some(Self::double(text()?.parse().ok()?)),
            (b'V' | b'D', width) => (width == Some(header.len())).then(|| Self::new(kind, &header)),
            (_, Some(width)) => Some(Self::new(
                kind,
                &text()?.parse::<i128>().ok()?.to_be_bytes()[16 - width..],
            )),
            (_, None) => check(kind, &header, 1).ok().map(|()| Self {
                kind,
                data: header.clone(),
            }),
        };
        typed().unwrap_or_else(|| Self::text(header.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_type_returns_from_a_record_header_unchanged() {
        let nested = TableWriter::default()
            .with("n", &Value::integer(1))
            .finish();
        for value in [
            Value::new(b'b', &[0xff]),
            Value::new(b'B', &[0xff]),
            Value::new(b's', &[0x80, 0]),
            Value::new(b'u', &[0xff, 0xff]),
            Value::new(b'I', &[0xff; 4]),
            Value::new(b'i', &[0xff; 4]),
            Value::new(b'T', &[0xff; 8]),
            Value::new(b'f', &0.1_f32.to_be_bytes()),
            Value::new(b'D', &[2, 0, 0, 1, 0]),
            Value::new(b'x', &[0, 0xff]),
            Value::integer(i64::MIN),
            Value::double(-1e300),
            Value::boolean(true),
            Value::void(),
            Value::array([Value::table(nested), Value::text("a")]),
        ] {
            assert_eq!(Value::from_header(value.kind, value.to_header()), value);
        }
        assert_eq!(Value::new(b's', &[0xff, 0xfe]).to_header(), "-2");
    }

    #[test]
    fn a_header_that_does_not_fit_its_type_is_a_string() {
        for kind in *b"lFAtVD?" {
            assert_eq!(Value::from_header(kind, "word".into()), Value::text("word"));
        }
    }

    #[test]
    fn deep_nesting_is_refused() {
        let nest = |depth| {
            (0..depth).fold(Table::default(), |inner, _| {
                TableWriter::default()
                    .with("n", &Value::table(inner))
                    .finish()
            })
        };
        assert!(Table::parse(nest(MAX_DEPTH - 1).0).is_ok());
        assert_eq!(Table::parse(nest(MAX_DEPTH).0), Err(Malformed::TooDeep));
    }
}
