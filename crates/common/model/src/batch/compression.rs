//! The compression codecs of record batches. Decompression has a size limit.

use std::{
    fmt,
    io::{self, Read, Write},
    str::FromStr,
};

use bytes::Bytes;
use flate2::{read::MultiGzDecoder, write::GzEncoder};
use lz4_flex::frame::{BlockMode, BlockSize, FrameDecoder, FrameEncoder, FrameInfo};

use super::{BatchError, MAX_UNCOMPRESSED_BYTES, snappy};

/// The default level of zstd and of Kafka's clients.
const ZSTD_LEVEL: i32 = 3;
/// The maximum window is 8 MiB, which every decoder must support according to RFC 8878. Frames with
/// a larger window (levels above 19) are rejected, because a few bytes could otherwise make the
/// decoder allocate much more memory.
const ZSTD_WINDOW_LOG_MAX: u32 = 23;
/// The initial size of the buffer for decompressed bytes.
const INITIAL_BUFFER_BYTES: usize = 4096;
/// The number of bytes that a conversion decompresses at a time.
const CONVERTED_BYTES: usize = 64 << 10;

/// A compression codec.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Compression {
    /// No compression.
    #[default]
    None,
    /// gzip (RFC 1952).
    Gzip,
    /// Snappy in the framing of xerial's `snappy-java`. Blocks without framing can be read too.
    Snappy,
    /// The LZ4 frame format.
    Lz4,
    /// Zstandard (RFC 8878) with a window of at most 8 MiB.
    Zstd,
}

/// The error for an unknown name of a codec.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown compression {name:?}: use none, gzip, snappy, lz4 or zstd")]
pub struct UnknownCompression {
    name: String,
}

impl Compression {
    /// All codecs.
    pub const ALL: [Self; 5] = [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];

    /// The attribute bits that contain the codec.
    pub(super) const BITS: u16 = 0b111;

    /// Returns the codec in the attributes of a batch, or `None` if it is unknown.
    pub const fn from_bits(attributes: u16) -> Option<Self> {
        match attributes & Self::BITS {
            0 => Some(Self::None),
            1 => Some(Self::Gzip),
            2 => Some(Self::Snappy),
            3 => Some(Self::Lz4),
            4 => Some(Self::Zstd),
            _ => None,
        }
    }

    /// Returns the attribute bits of this codec.
    pub const fn bits(self) -> u16 {
        self as u16
    }

    /// Returns the name of the codec. [`FromStr`] parses it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Gzip => "gzip",
            Self::Snappy => "snappy",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }

    /// Compresses `plain` and appends the result to `out`.
    ///
    /// # Errors
    /// Returns [`BatchError::Codec`] if the codec fails.
    pub fn compress(self, plain: &[u8], out: &mut Vec<u8>) -> Result<(), BatchError> {
        let compressed = Compressor::new(self, plain.len(), out).and_then(|mut compressor| {
            compressor.write(plain)?;
            compressor.finish()
        });
        compressed.map_err(|e| self.error(&e))
    }

    /// Converts `compressed` to another codec step by step, and appends the result to `out`. It
    /// stops early once `out` exceeds `max_bytes`.
    pub(super) fn convert(
        self,
        compressed: &[u8],
        to: Self,
        out: &mut Vec<u8>,
        max_bytes: usize,
    ) -> Result<(), BatchError> {
        let open = || Decompressor::new(self, compressed, MAX_UNCOMPRESSED_BYTES);
        let (mut buffer, mut plain_bytes) = (vec![0; CONVERTED_BYTES], 0);
        if to == Self::Zstd {
            let mut source = open()?;
            while let read @ 1.. = source.read(&mut buffer)? {
                plain_bytes += read;
            }
        }
        let (mut source, failed) = (open()?, |e| to.error(&e));
        let mut compressor = Compressor::new(to, plain_bytes, out).map_err(failed)?;
        while let read @ 1.. = source.read(&mut buffer)? {
            if compressor.write(&buffer[..read]).map_err(failed)? > max_bytes {
                return Ok(());
            }
        }
        compressor.finish().map_err(failed)
    }

    /// Returns the most memory that the codec itself needs to decompress so many bytes.
    pub fn window_bytes(self, compressed_bytes: usize) -> usize {
        let usual = 1 << ZSTD_WINDOW_LOG_MAX;
        match self {
            Self::None => 0,
            Self::Gzip | Self::Zstd => usual,
            // Three blocks of the largest size.
            Self::Lz4 => 12 << 20,
            // One block can contain all records.
            Self::Snappy => compressed_bytes
                .saturating_mul(snappy::MAX_RATIO)
                .clamp(usual, MAX_UNCOMPRESSED_BYTES),
        }
    }

    /// Decompresses `compressed`. [`Self::None`] returns the input without a copy.
    ///
    /// # Errors
    /// Returns [`BatchError::TooLarge`] if the result exceeds `limit` bytes, and
    /// [`BatchError::Codec`] if the input is invalid. Apart from the window of the codec, no more
    /// memory than `limit` is used.
    pub fn decompress(self, compressed: &Bytes, limit: usize) -> Result<Bytes, BatchError> {
        if self == Self::None {
            return if compressed.len() > limit {
                Err(BatchError::TooLarge { limit })
            } else {
                Ok(compressed.clone())
            };
        }
        let mut source = Decompressor::new(self, compressed, limit)?;
        let mut plain = vec![
            0;
            INITIAL_BUFFER_BYTES
                .max(compressed.len())
                .min(limit.saturating_add(1))
        ];
        let mut filled = 0;
        loop {
            let read = source.read(&mut plain[filled..])?;
            if read == 0 {
                break;
            }
            filled += read;
            if filled == plain.len() {
                // The buffer has one byte more than the limit, so that the code can detect an
                // excess. `reserve_exact` is necessary, because the vector would otherwise grow to
                // twice the limit.
                let room = filled.saturating_mul(2).min(limit.saturating_add(1));
                plain.reserve_exact(room - filled);
                plain.resize(room, 0);
            }
        }
        plain.truncate(filled);
        Ok(plain.into())
    }

    fn error(self, error: &io::Error) -> BatchError {
        BatchError::Codec {
            codec: self,
            message: error.to_string(),
        }
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Compression {
    type Err = UnknownCompression;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::ALL
            .into_iter()
            .find(|codec| codec.name() == name)
            .ok_or_else(|| UnknownCompression {
                name: name.chars().take(64).collect(),
            })
    }
}

/// Decompresses a stream step by step, up to a limit.
pub(super) struct Decompressor<'a> {
    codec: Compression,
    source: Source<'a>,
    limit: usize,
    left: usize,
}

enum Source<'a> {
    None(&'a [u8]),
    Gzip(MultiGzDecoder<&'a [u8]>),
    Snappy(snappy::Reader<'a>),
    Lz4(Box<FrameDecoder<&'a [u8]>>),
    Zstd(zstd::Decoder<'static, &'a [u8]>),
}

impl<'a> Decompressor<'a> {
    pub(super) fn new(
        codec: Compression,
        compressed: &'a [u8],
        limit: usize,
    ) -> Result<Self, BatchError> {
        let source = match codec {
            Compression::None => Source::None(compressed),
            Compression::Gzip => Source::Gzip(MultiGzDecoder::new(compressed)),
            Compression::Snappy => Source::Snappy(snappy::Reader::new(compressed, limit)),
            Compression::Lz4 => Source::Lz4(Box::new(FrameDecoder::new(compressed))),
            Compression::Zstd => {
                let decoder = zstd::Decoder::with_buffer(compressed).and_then(|mut decoder| {
                    decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
                    Ok(decoder)
                });
                Source::Zstd(decoder.map_err(|e| codec.error(&e))?)
            }
        };
        Ok(Self {
            codec,
            source,
            limit,
            left: limit,
        })
    }

    /// Writes the next bytes to the start of `buffer`. Returns their number, which is 0 at the end.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> Result<usize, BatchError> {
        let read = match &mut self.source {
            Source::None(plain) => plain.read(buffer),
            Source::Gzip(decoder) => decoder.read(buffer),
            Source::Snappy(decoder) => match decoder.read(buffer) {
                Ok(read) => Ok(read),
                Err(snappy::Error::TooLarge) => {
                    return Err(BatchError::TooLarge { limit: self.limit });
                }
                Err(snappy::Error::Corrupt(e)) => Err(e),
            },
            Source::Lz4(decoder) => decoder.read(buffer).and_then(|read| {
                // The decoder stops after one frame, and a batch contains exactly one.
                if read == 0 && !buffer.is_empty() && !decoder.get_ref().is_empty() {
                    return Err(io::Error::other("bytes follow the frame"));
                }
                Ok(read)
            }),
            Source::Zstd(decoder) => decoder.read(buffer),
        }
        .map_err(|e| self.codec.error(&e))?;
        self.left = self
            .left
            .checked_sub(read)
            .ok_or(BatchError::TooLarge { limit: self.limit })?;
        Ok(read)
    }
}

/// Compresses a stream step by step, and appends it to a vector.
enum Compressor<'a> {
    None(&'a mut Vec<u8>),
    Gzip(GzEncoder<&'a mut Vec<u8>>),
    Snappy(&'a mut Vec<u8>),
    Lz4(FrameEncoder<&'a mut Vec<u8>>),
    Zstd(zstd::Encoder<'static, &'a mut Vec<u8>>),
}

impl<'a> Compressor<'a> {
    /// Only zstd needs `plain_bytes`. Some clients cannot read a large frame without its size.
    fn new(codec: Compression, plain_bytes: usize, out: &'a mut Vec<u8>) -> io::Result<Self> {
        Ok(match codec {
            Compression::None => Self::None(out),
            Compression::Gzip => Self::Gzip(GzEncoder::new(out, flate2::Compression::default())),
            Compression::Snappy => {
                out.extend_from_slice(&snappy::STREAM_HEADER);
                Self::Snappy(out)
            }
            // As in Kafka's Java client: independent blocks of 64 KiB without checksums. The batch
            // has its own checksum.
            Compression::Lz4 => {
                let info = FrameInfo::new()
                    .block_size(BlockSize::Max64KB)
                    .block_mode(BlockMode::Independent);
                Self::Lz4(FrameEncoder::with_frame_info(info, out))
            }
            Compression::Zstd => {
                let mut encoder = zstd::Encoder::new(out, ZSTD_LEVEL)?;
                encoder.set_pledged_src_size(Some(plain_bytes as u64))?;
                Self::Zstd(encoder)
            }
        })
    }

    /// Returns the length of the vector afterwards.
    fn write(&mut self, plain: &[u8]) -> io::Result<usize> {
        match self {
            Self::None(out) => out.write_all(plain).map(|()| out.len()),
            Self::Gzip(it) => it.write_all(plain).map(|()| it.get_ref().len()),
            Self::Snappy(out) => snappy::compress(plain, out).map(|()| out.len()),
            Self::Lz4(it) => it.write_all(plain).map(|()| it.get_ref().len()),
            Self::Zstd(it) => it.write_all(plain).map(|()| it.get_ref().len()),
        }
    }

    fn finish(self) -> io::Result<()> {
        match self {
            Self::None(_) | Self::Snappy(_) => Ok(()),
            Self::Gzip(encoder) => encoder.finish().map(drop),
            Self::Lz4(encoder) => encoder.finish().map(drop).map_err(io::Error::other),
            Self::Zstd(encoder) => encoder.finish().map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::{BatchError, Compression};

    #[test]
    fn codec_round_trips_through_name_and_bits() {
        for codec in Compression::ALL {
            assert_eq!(codec.name().parse(), Ok(codec));
            assert_eq!(Compression::from_bits(codec.bits() | 0xfff8), Some(codec));
        }
        assert!("GZIP".parse::<Compression>().is_err());
        assert_eq!(Compression::from_bits(5), None);
    }

    #[test]
    fn decompression_stops_at_the_limit() {
        let plain = vec![0; 1 << 20];
        for codec in Compression::ALL {
            let mut compressed = Vec::new();
            codec.compress(&plain, &mut compressed).unwrap();
            let compressed = Bytes::from(compressed);
            let exact = codec.decompress(&compressed, plain.len()).unwrap();
            assert_eq!(exact, plain, "{codec}");
            for limit in [0, 1, 65536, plain.len() - 1] {
                assert_eq!(
                    codec.decompress(&compressed, limit),
                    Err(BatchError::TooLarge { limit }),
                    "{codec}"
                );
            }
        }
    }

    #[test]
    fn zstd_frame_with_huge_window_is_rejected() {
        let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
        encoder.window_log(27).unwrap();
        std::io::Write::write_all(&mut encoder, b"small").unwrap();
        let frame = Bytes::from(encoder.finish().unwrap());
        assert!(matches!(
            Compression::Zstd.decompress(&frame, 1 << 20),
            Err(BatchError::Codec {
                codec: Compression::Zstd,
                ..
            })
        ));
    }
}
