//! Nodes behind a proxy that speaks HTTP/2, such as nginx or HAProxy.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};

use crate::support::Cluster;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;

/// `:status: 502` and `content-type: text/html` in HPACK.
const BAD_GATEWAY: &[u8] = b"\x08\x03502\x0f\x10\x09text/html";

fn frame(kind: u8, flags: u8, stream: &[u8], body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], stream, body].concat()
}

/// Responds to every call as a proxy does whose node is down.
fn respond_with_a_page(mut client: TcpStream) -> io::Result<()> {
    client.read_exact(&mut [0; 24])?;
    client.write_all(&frame(SETTINGS, 0, &[0; 4], &[]))?;
    loop {
        let mut head = [0; 9];
        client.read_exact(&mut head)?;
        let mut body = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        client.read_exact(&mut body)?;
        let (stream, is_ack) = (&head[5..], head[4] & 1 == 1);
        match head[3] {
            SETTINGS if !is_ack => client.write_all(&frame(SETTINGS, 1, stream, &[]))?,
            PING if !is_ack => client.write_all(&frame(PING, 1, stream, &body))?,
            HEADERS => {
                client.write_all(&frame(HEADERS, 4, stream, BAD_GATEWAY))?;
                client.write_all(&frame(DATA, 1, stream, b"<html>502 Bad Gateway</html>"))?;
            }
            _ => {}
        }
    }
}

#[test]
fn commands_skip_a_node_whose_proxy_responds_with_an_error_page() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (down, up) = (listener.local_addr().unwrap(), cluster.nodes[0].address());
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            // Clients close connections at any time.
            std::thread::spawn(move || respond_with_a_page(client).ok());
        }
    });
    cluster.format_file("photos", &[]);
    // Each command chooses its first node at random.
    for round in 1..=12 {
        let (url, size) = (format!("helio://{down},{up}/photos"), format!("{round}G"));
        cluster.run(&["quota", "list", &url]).success();
        cluster
            .run(&["config", &url, "--capacity", &size])
            .success();
    }
}
