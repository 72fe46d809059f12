//! Reads `multipart/form-data` (RFC 7578) without reading ahead of its consumer.

use std::fmt::Display;
use std::ops::RangeInclusive;

use bytes::{Buf, Bytes, BytesMut};
use futures::{Stream, StreamExt, stream};
use s3s::{S3Error, S3Result, s3_error};

use super::Fields;

/// What may come before the file, and after it. S3 allows 20 KB.
const FIELDS_BYTES_MAX: usize = 64 << 10;

fn malformed(why: impl Display) -> S3Error {
    s3_error!(
        MalformedPOSTRequest,
        "The body of your POST request is not well-formed multipart/form-data: {why}"
    )
}

/// A parameter of a header such as `form-data; name="file"`. Browsers write a quote in a value as
/// `%22` and leave backslashes alone, so nothing is unescaped.
pub(super) fn parameter<'a>(header: &'a str, wanted: &str) -> Option<&'a str> {
    let mut rest = header;
    loop {
        let (name, tail) = rest.split_once(';')?.1.split_once('=')?;
        let value;
        (value, rest) = match tail.trim_start().strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => tail.split_at(tail.find(';').unwrap_or(tail.len())),
        };
        if name.trim().eq_ignore_ascii_case(wanted) {
            return Some(value.trim());
        }
    }
}

/// A form that is being read.
pub(super) struct Parts<S> {
    body: S,
    /// `CRLF--BOUNDARY`.
    delimiter: Vec<u8>,
    buffer: BytesMut,
    /// Bytes of fields and their headers that have left the buffer.
    consumed: usize,
}

/// Where the first delimiter begins. One that other text continues is content.
fn find_delimiter(bytes: &[u8], delimiter: &[u8]) -> Option<usize> {
    let mut from = 0;
    loop {
        let at = from + bytes[from..].iter().position(|byte| *byte == b'\r')?;
        if let Some([b'-', b'-', ..] | [b'\r', b'\n', ..]) = bytes[at..].strip_prefix(delimiter) {
            return Some(at);
        }
        from = at + 1;
    }
}

impl<S, E> Parts<S>
where
    S: Stream<Item = Result<Bytes, E>> + Unpin,
    E: Display,
{
    pub(super) fn new(body: S, boundary: &str) -> S3Result<Self> {
        if !(1..=200).contains(&boundary.len()) {
            return Err(malformed("the content type has no usable boundary"));
        }
        Ok(Self {
            body,
            delimiter: format!("\r\n--{boundary}").into_bytes(),
            // With this, the first delimiter looks like all others.
            buffer: BytesMut::from("\r\n"),
            consumed: 0,
        })
    }

    async fn fill(&mut self) -> S3Result<()> {
        let piece = self.body.next().await;
        let piece = piece.ok_or_else(|| malformed("it ends early"))?;
        self.buffer.extend_from_slice(&piece.map_err(malformed)?);
        Ok(())
    }

    /// The bytes at the end of the buffer that may turn out to begin a delimiter.
    fn undecided(&self) -> usize {
        self.delimiter.len() + 2
    }

    /// Takes what comes before the place that `find` returns.
    async fn until(&mut self, find: impl Fn(&[u8], &[u8]) -> Option<usize>) -> S3Result<BytesMut> {
        let mut from = 0;
        loop {
            let found = find(&self.buffer[from..], &self.delimiter).map(|at| from + at);
            if self.consumed + found.unwrap_or(self.buffer.len()) > FIELDS_BYTES_MAX {
                return Err(s3_error!(
                    MaxPostPreDataLengthExceededError,
                    "the fields before the file can have at most {FIELDS_BYTES_MAX} bytes"
                ));
            }
            if let Some(at) = found {
                self.consumed += at;
                return Ok(self.buffer.split_to(at));
            }
            from = self.buffer.len().saturating_sub(self.undecided());
            self.fill().await?;
        }
    }

    /// The fields before the file, with its name in the place of `${filename}`.
    pub(super) async fn fields(&mut self) -> S3Result<Fields> {
        let text = |bytes: BytesMut| String::from_utf8(bytes.into()).map_err(malformed);
        let mut fields = Fields::new();
        self.until(find_delimiter).await?;
        loop {
            self.buffer.advance(self.delimiter.len());
            if self.buffer.starts_with(b"--") {
                return Err(s3_error!(
                    InvalidArgument,
                    "POST requires exactly one file upload per request."
                ));
            }
            let blank_line =
                |bytes: &[u8], _: &[u8]| bytes.windows(4).position(|it| it == b"\r\n\r\n");
            let head = text(self.until(blank_line).await?)?;
            self.buffer.advance(4);
            let mut headers = head.lines().filter_map(|line| line.split_once(':'));
            let disposition =
                headers.find(|(name, _)| name.eq_ignore_ascii_case("content-disposition"));
            let (_, disposition) = disposition.unwrap_or_default();
            let name =
                parameter(disposition, "name").ok_or_else(|| malformed("a part has no name"))?;
            if name.eq_ignore_ascii_case("file") {
                // Some browsers send the whole path.
                let path = parameter(disposition, "filename").unwrap_or_default();
                return expand(fields, path.rsplit(['/', '\\']).next().unwrap_or_default());
            }
            let value = text(self.until(find_delimiter).await?)?;
            fields.insert(name.to_ascii_lowercase(), value);
        }
    }

    /// The file, after [`Parts::fields`]. It ends with an error unless its size is one of `sizes`.
    pub(super) fn file(self, sizes: RangeInclusive<u64>) -> impl Stream<Item = S3Result<Bytes>> {
        let (least, most) = sizes.into_inner();
        stream::try_unfold((self, 0), move |(mut parts, size)| async move {
            let length = loop {
                match find_delimiter(&parts.buffer, &parts.delimiter) {
                    Some(at) => break at,
                    None if parts.buffer.len() > parts.undecided() => {
                        break parts.buffer.len() - parts.undecided();
                    }
                    None => parts.fill().await?,
                }
            };
            let size = size + length as u64;
            if size > most {
                return Err(s3_error!(
                    EntityTooLarge,
                    "Your proposed upload exceeds the maximum allowed size"
                ));
            }
            if length > 0 {
                return Ok(Some((
                    parts.buffer.split_to(length).freeze(),
                    (parts, size),
                )));
            }
            if size < least {
                return Err(s3_error!(
                    EntityTooSmall,
                    "Your proposed upload is smaller than the minimum allowed size"
                ));
            }
            // Later fields mean nothing, but unread bytes would reset the connection.
            while parts.buffer.len() < FIELDS_BYTES_MAX && parts.fill().await.is_ok() {}
            Ok(None)
        })
    }
}

fn expand(mut fields: Fields, filename: &str) -> S3Result<Fields> {
    const VARIABLE: &str = "${filename}";
    let uses = fields.values().flat_map(|value| value.matches(VARIABLE));
    if uses.count() * filename.len() > FIELDS_BYTES_MAX {
        return Err(s3_error!(InvalidArgument, "the file's name is too long"));
    }
    for value in fields.values_mut() {
        *value = value.replace(VARIABLE, filename);
    }
    Ok(fields)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::TryStreamExt;

    use super::*;

    const HEAD: &str = "--edge\r\nContent-Disposition: form-data; name=\"Key\"\r\n\r\nin/${filename}\r\n\
        --edge\r\ncontent-disposition: form-data; filename=\"C:\\a;b\\t.csv\"; name=file\r\n\
        Content-Type: text/csv\r\n\r\n";

    async fn read(
        form: &str,
        piece: usize,
        sizes: RangeInclusive<u64>,
    ) -> S3Result<(Fields, Vec<u8>)> {
        let pieces = form.as_bytes().chunks(piece);
        let pieces = pieces.map(|piece| Ok::<_, Infallible>(Bytes::copy_from_slice(piece)));
        let mut parts = Parts::new(stream::iter(pieces), "edge")?;
        let fields = parts.fields().await?;
        let file: Vec<Bytes> = parts.file(sizes).try_collect().await?;
        Ok((fields, file.concat()))
    }

    #[tokio::test]
    async fn a_file_keeps_its_bytes_wherever_the_body_is_cut() {
        for content in ["", "\r", "1,2\r\n3,4\r\n", "\r\n--edg\r\n--edges\r\r\n--"] {
            let form = format!("{HEAD}{content}\r\n--edge--\r\n");
            for piece in 1..=form.len() {
                let (fields, file) = read(&form, piece, 0..=100).await.unwrap();
                assert_eq!(
                    (&fields["key"][..], &file[..]),
                    ("in/t.csv", content.as_bytes())
                );
            }
        }
    }

    #[tokio::test]
    async fn a_form_that_is_cut_off_or_has_the_wrong_size_is_an_error() {
        let whole = format!("{HEAD}12345\r\n--edge--");
        let padded = format!("{}\r\n{whole}", "x".repeat(FIELDS_BYTES_MAX));
        for (form, sizes, code) in [
            (&whole[..whole.len() - 1], 0..=9, "MalformedPOSTRequest"),
            (&whole, 0..=4, "EntityTooLarge"),
            (&whole, 6..=9, "EntityTooSmall"),
            ("--edge--\r\n", 0..=9, "InvalidArgument"),
            (&padded, 0..=9, "MaxPostPreDataLengthExceededError"),
        ] {
            assert_eq!(
                read(form, 7, sizes).await.unwrap_err().code().as_str(),
                code
            );
        }
    }
}
