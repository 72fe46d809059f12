//! The socket between a keeper and one worker: messages with a length prefix, and descriptors.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use bytes::{Buf, BytesMut};
use fuse_client::descriptors;
use prost::Message as _;
use tokio::io::Interest;
use tokio::net::UnixStream;

use super::messages::{Envelope, Message};

const LENGTH_BYTES: usize = size_of::<u64>();

/// Descriptors by name.
pub(crate) type Descriptors = BTreeMap<String, OwnedFd>;

/// One end of the socket.
pub(crate) struct Link {
    socket: UnixStream,
    /// What has arrived and is not part of a received message yet.
    bytes: BytesMut,
    descriptors: Vec<OwnedFd>,
}

impl Link {
    pub(crate) fn new(socket: OwnedFd) -> io::Result<Self> {
        let socket = std::os::unix::net::UnixStream::from(socket);
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket: UnixStream::from_std(socket)?,
            bytes: BytesMut::new(),
            descriptors: Vec::new(),
        })
    }

    pub(crate) async fn send(&mut self, message: Message) -> io::Result<()> {
        self.send_with(message, &[]).await
    }

    pub(crate) async fn send_with(
        &mut self,
        message: Message,
        named: &[(&str, BorrowedFd<'_>)],
    ) -> io::Result<()> {
        let envelope = Envelope {
            names: named.iter().map(|(name, _)| (*name).to_owned()).collect(),
            message: Some(message),
        };
        let mut bytes = (envelope.encoded_len() as u64).to_be_bytes().to_vec();
        envelope.encode(&mut bytes)?;
        let mut unsent: Vec<_> = named.iter().map(|(_, descriptor)| *descriptor).collect();
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let send = || descriptors::send(self.socket.as_fd(), rest, &unsent);
            let sent = self.socket.async_io(Interest::WRITABLE, send).await?;
            rest = &rest[sent..];
            unsent.clear();
        }
        Ok(())
    }

    /// The next message of a kind that this release knows. Nothing is lost if the future is dropped.
    ///
    /// Errors: `UnexpectedEof` if the other process has exited.
    pub(crate) async fn receive(&mut self) -> io::Result<(Message, Descriptors)> {
        let mut buffer = vec![0; 64 << 10];
        loop {
            while let Some(envelope) = self.take_envelope()? {
                // They came with the first byte of their message.
                let count = envelope.names.len().min(self.descriptors.len());
                let named = envelope
                    .names
                    .into_iter()
                    .zip(self.descriptors.drain(..count));
                if let Some(message) = envelope.message {
                    return Ok((message, named.collect()));
                }
            }
            let receive = || descriptors::receive(self.socket.as_fd(), &mut buffer);
            let (length, descriptors) = self.socket.async_io(Interest::READABLE, receive).await?;
            if length == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.bytes.extend_from_slice(&buffer[..length]);
            self.descriptors.extend(descriptors);
        }
    }

    fn take_envelope(&mut self) -> io::Result<Option<Envelope>> {
        let Some((length, rest)) = self.bytes.split_first_chunk::<LENGTH_BYTES>() else {
            return Ok(None);
        };
        let length = usize::try_from(u64::from_be_bytes(*length)).unwrap_or(usize::MAX);
        if rest.len() < length {
            return Ok(None);
        }
        self.bytes.advance(LENGTH_BYTES);
        Ok(Some(Envelope::decode(
            self.bytes.split_to(length).freeze(),
        )?))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn a_large_message_arrives_with_its_descriptors_behind_one_of_a_later_release() {
        let (one, other) = std::os::unix::net::UnixStream::pair().unwrap();
        let [mut one, mut other] = [one, other].map(|it| Link::new(it.into()).unwrap());
        // Field 15, which holds the number 1.
        let unknown = [0, 0, 0, 0, 0, 0, 0, 2, 15 << 3, 1];
        one.socket.write_all(&unknown).await.unwrap();
        let (file, large) = (tempfile::tempfile().unwrap(), vec![7; 3 << 20]);
        file.set_len(42).unwrap();
        let (message, named) = (Message::HandOver(large.into()), [("file", file.as_fd())]);
        let (sent, received) =
            tokio::join!(one.send_with(message.clone(), &named), other.receive());
        sent.unwrap();
        let (received, mut descriptors) = received.unwrap();
        assert!(received == message);
        let file = std::fs::File::from(descriptors.remove("file").unwrap());
        assert_eq!(file.metadata().unwrap().len(), 42);
    }
}
