//! Divides the body of a response among buffers of given sizes.

use std::ops::Range;

use bytes::Bytes;

#[derive(Debug)]
pub struct Parts<'a> {
    sizes: &'a [usize],
    buffers: Vec<Vec<u8>>,
}

impl<'a> Parts<'a> {
    pub fn new(sizes: &'a [usize]) -> Self {
        let buffers = sizes.iter().map(|&it| Vec::with_capacity(it)).collect();
        Self { sizes, buffers }
    }

    pub fn range_from(&self, start: u64) -> Range<u64> {
        start..start + self.sizes.iter().sum::<usize>() as u64
    }

    /// Appends the next bytes of the body. Bytes beyond the last part are dropped.
    pub fn extend(&mut self, mut chunk: &[u8]) {
        for (buffer, size) in self.buffers.iter_mut().zip(self.sizes) {
            let (own, rest) = chunk.split_at(chunk.len().min(size - buffer.len()));
            buffer.extend_from_slice(own);
            chunk = rest;
        }
    }

    pub fn finish(self) -> Vec<Bytes> {
        self.buffers.into_iter().map(Bytes::from).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Parts;

    #[test]
    fn the_parts_do_not_depend_on_the_chunks_of_the_body() {
        for chunk_bytes in 1..=9 {
            let mut parts = Parts::new(&[3, 1, 6, 2]);
            assert_eq!(parts.range_from(5), 5..17);
            b"abcdefghi"
                .chunks(chunk_bytes)
                .for_each(|it| parts.extend(it));
            assert_eq!(parts.finish(), ["abc", "d", "efghi", ""]);
        }
    }
}
