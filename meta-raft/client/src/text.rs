//! Files with text, as editors, Windows and spreadsheets save them.

use std::fs::File;
use std::io::{Error, ErrorKind, Read, Result};
use std::path::Path;

use bytesize::ByteSize;

/// The limit for a settings file. It is far above real ones, and ends a read of `/dev/zero` at once.
pub const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads a file in UTF-8, or in UTF-16 with its mark; the mark is left out.
///
/// Errors: the file's; `FileTooLarge` above [`FILE_BYTES_MAX`]; `InvalidData` for everything else, with what to do.
pub fn read(path: &Path) -> Result<String> {
    read_from(File::open(path)?, FILE_BYTES_MAX)
}

/// Like [`read`], from any source and with a limit in bytes.
pub fn read_from(source: impl Read, limit: u64) -> Result<String> {
    let mut bytes = Vec::new();
    // Pipes and devices report no size, so only reading finds it.
    source
        .take(limit.saturating_add(1))
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        let why = format!("it exceeds the limit of {}", ByteSize(limit));
        return Err(Error::new(ErrorKind::FileTooLarge, why));
    }
    decode(&bytes)
}

fn decode(bytes: &[u8]) -> Result<String> {
    let wide = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, odd) = rest.as_chunks::<2>();
        let text = String::from_utf16(&pairs.iter().copied().map(unit).collect::<Vec<_>>());
        text.ok().filter(|_| odd.is_empty())
    };
    let text = match bytes {
        [0xEF, 0xBB, 0xBF, rest @ ..] => str::from_utf8(rest).ok().map(str::to_owned),
        [0xFF, 0xFE, rest @ ..] => wide(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => wide(rest, u16::from_be_bytes),
        bytes if bytes.contains(&0) => None,
        bytes => str::from_utf8(bytes).ok().map(str::to_owned),
    };
    text.ok_or_else(|| {
        let why = "it is not UTF-8 text: save it again as UTF-8";
        Error::new(ErrorKind::InvalidData, why)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_editors_save_is_the_same_text() {
        let text = "größe = 1\r\n";
        let wide = |mark: &[u8], unit: fn(u16) -> [u8; 2]| {
            let units = text.encode_utf16().flat_map(unit);
            mark.iter().copied().chain(units).collect::<Vec<u8>>()
        };
        for bytes in [
            text.as_bytes().to_vec(),
            [b"\xEF\xBB\xBF", text.as_bytes()].concat(),
            wide(b"\xFF\xFE", u16::to_le_bytes),
            wide(b"\xFE\xFF", u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).unwrap(), text);
        }
        for bytes in [wide(b"", u16::to_le_bytes), b"gr\xF6\xDFe".to_vec()] {
            let error = decode(&bytes).unwrap_err();
            assert!(error.to_string().contains("UTF-8"), "{error}");
        }
    }
}
