//! Bounds the chunks of an `aws-chunked` body, each of which s3s keeps in memory as a whole.
//!
//! Some SDKs send a whole file as one unsigned chunk. That is cut into the pieces in which it
//! arrives. A signed chunk cannot be cut, so its size is limited.

use std::io;

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};

/// SDKs sign chunks of 64 or 128 KiB.
const SIGNED_BYTES_MAX: u64 = 16 << 20;

/// The longest line before a chunk that s3s accepts.
const LINE_BYTES_MAX: usize = 1024;

enum State {
    /// The line with a chunk's size, so far.
    Line(Vec<u8>),
    /// Bytes of an unsigned chunk are left.
    Cut(u64),
    /// Bytes are left that stay as they are.
    Pass(u64),
}

impl State {
    fn after_line(line: Vec<u8>, out: &mut Vec<Bytes>) -> io::Result<Self> {
        let digits = line.iter().take_while(|it| it.is_ascii_hexdigit()).count();
        let size = u32::from_str_radix(&String::from_utf8_lossy(&line[..digits]), 16);
        let size = u64::from(size.map_err(|_| io::Error::other("a chunk has no valid size"))?);
        let next = match size {
            // The trailer follows, which s3s limits.
            0 => Self::Pass(u64::MAX),
            _ if &line[digits..] == b"\r\n" => return Ok(Self::Cut(size)),
            1..=SIGNED_BYTES_MAX => Self::Pass(size + 2),
            _ => return Err(io::Error::other("a signed chunk can have at most 16 MiB")),
        };
        out.push(line.into());
        Ok(next)
    }

    fn feed(&mut self, mut piece: Bytes) -> io::Result<Vec<Bytes>> {
        let mut out = Vec::new();
        while !piece.is_empty() {
            let available = piece.len() as u64;
            match self {
                Self::Line(line) => {
                    let end = piece.iter().position(|byte| *byte == b'\n');
                    line.extend_from_slice(&piece.split_to(end.map_or(piece.len(), |at| at + 1)));
                    if line.len() > LINE_BYTES_MAX {
                        return Err(io::Error::other("a chunk has no valid size"));
                    }
                    if end.is_some() {
                        *self = Self::after_line(std::mem::take(line), &mut out)?;
                    }
                }
                Self::Cut(left) => {
                    let length = available.min(*left);
                    *left -= length;
                    out.push(format!("{length:x}\r\n").into());
                    out.push(piece.split_to(length as usize));
                    match left {
                        // The chunk's own line end follows.
                        0 => *self = Self::Pass(2),
                        _ => out.push(Bytes::from_static(b"\r\n")),
                    }
                }
                Self::Pass(left) => {
                    let length = available.min(*left);
                    *left -= length;
                    out.push(piece.split_to(length as usize));
                    if *left == 0 {
                        *self = Self::Line(Vec::new());
                    }
                }
            }
        }
        Ok(out)
    }
}

pub(super) fn bound(body: Body) -> Body {
    let mut state = State::Line(Vec::new());
    let pieces = body.into_data_stream().map(move |piece| {
        let pieces = state.feed(piece.map_err(io::Error::other)?)?;
        io::Result::Ok(stream::iter(pieces).map(io::Result::Ok))
    });
    Body::from_stream(pieces.try_flatten())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fed(pieces: &[&'static str]) -> io::Result<String> {
        let (mut state, mut out) = (State::Line(Vec::new()), Vec::new());
        for piece in pieces {
            out.extend(state.feed(Bytes::from(*piece))?);
        }
        Ok(String::from_utf8(out.concat()).unwrap())
    }

    #[test]
    fn unsigned_chunks_are_cut_and_signed_ones_are_limited() {
        assert_eq!(
            fed(&["5\r", "\nhe", "llo\r", "\n0\r\nsum:x\r\n\r\n"]).unwrap(),
            "2\r\nhe\r\n3\r\nllo\r\n0\r\nsum:x\r\n\r\n"
        );
        let signed = [
            "5;chunk-signature=a\r\nhe",
            "llo\r\n0;chunk-signature=b\r\n\r\n",
        ];
        assert_eq!(fed(&signed).unwrap(), signed.concat());
        assert!(fed(&["1000001;chunk-signature=a\r\n"]).is_err());
    }
}
