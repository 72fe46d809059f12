//! A relay between two regions: adds time to each direction, may be slow, and can be cut.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

/// Passes connections on to one address; until dropped.
pub struct Relay {
    port: u16,
    shared: Arc<Shared>,
}

struct Shared {
    to: String,
    delay: Duration,
    pace: Option<Pace>,
    cut: AtomicBool,
    stop: AtomicBool,
    passed: AtomicU64,
    /// It cuts itself when as many bytes went through.
    passes_max: AtomicU64,
    refused: AtomicU64,
    recording: Mutex<Option<Vec<u8>>>,
    open: Mutex<Vec<TcpStream>>,
}

/// What clients send, of all connections together.
struct Pace {
    bytes_per_second: f64,
    /// When what was sent has passed.
    passed: Mutex<Instant>,
}

impl Pace {
    fn wait(&self, bytes: usize) {
        let until = {
            let mut passed = self.passed.lock().unwrap();
            let lasts = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second);
            *passed = Instant::now().max(*passed) + lasts;
            *passed
        };
        std::thread::sleep(until.saturating_duration_since(Instant::now()));
    }
}

/// A listener that lets little lie in the kernel: who sends over a slow link notices soon.
fn narrow() -> TcpListener {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()
        .unwrap();
    let _entered = runtime.enter();
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(32 << 10).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(64).unwrap().into_std().unwrap();
    listener.set_nonblocking(false).unwrap();
    listener
}

impl Relay {
    /// To `to`, with `delay` in each direction: a round trip takes twice as long.
    pub fn start(to: &str, delay: Duration) -> Self {
        Self::over(TcpListener::bind("127.0.0.1:0").unwrap(), to, delay, None)
    }

    /// To `to`; what clients send passes at a rate.
    pub fn slow(to: &str, bytes_per_second: u32) -> Self {
        let pace = Pace {
            bytes_per_second: bytes_per_second.into(),
            passed: Mutex::new(Instant::now()),
        };
        Self::over(narrow(), to, Duration::ZERO, Some(pace))
    }

    fn over(listener: TcpListener, to: &str, delay: Duration, pace: Option<Pace>) -> Self {
        let port = listener.local_addr().unwrap().port();
        let shared = Arc::new(Shared {
            to: to.to_owned(),
            delay,
            pace,
            cut: AtomicBool::new(false),
            stop: AtomicBool::new(false),
            passed: AtomicU64::new(0),
            passes_max: AtomicU64::new(u64::MAX),
            refused: AtomicU64::new(0),
            recording: Mutex::default(),
            open: Mutex::default(),
        });
        let accepting = Arc::clone(&shared);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                if accepting.stop.load(Ordering::Relaxed) {
                    return;
                }
                let Ok(client) = stream else { return };
                if accepting.cut.load(Ordering::Relaxed) {
                    accepting.refused.fetch_add(1, Ordering::Relaxed);
                    continue;
                }
                // A server that is down refuses, and so do we.
                let Ok(server) = TcpStream::connect(&accepting.to) else {
                    continue;
                };
                for stream in [&client, &server] {
                    stream.set_nodelay(true).unwrap();
                    let mut open = accepting.open.lock().unwrap();
                    open.push(stream.try_clone().unwrap());
                }
                let there = (client.try_clone().unwrap(), server.try_clone().unwrap());
                pass(&accepting, there, true);
                pass(&accepting, (server, client), false);
            }
        });
        Self { port, shared }
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Bytes that went through, both ways.
    pub fn passed(&self) -> u64 {
        self.shared.passed.load(Ordering::Relaxed)
    }

    /// Runs `work`, and returns what went through meanwhile, both ways.
    pub fn record(&self, work: impl FnOnce()) -> Vec<u8> {
        *self.shared.recording.lock().unwrap() = Some(Vec::new());
        work();
        self.shared.recording.lock().unwrap().take().unwrap()
    }

    /// Connections that were tried while it was cut.
    pub fn refused(&self) -> u64 {
        self.shared.refused.load(Ordering::Relaxed)
    }

    /// From now on nothing gets through.
    pub fn cut(&self) {
        self.shared.cut();
    }

    /// It cuts itself when `bytes` more went through: in the middle of whatever needs more.
    pub fn cut_after(&self, bytes: u64) {
        let max = self.passed() + bytes;
        self.shared.passes_max.store(max, Ordering::Relaxed);
    }

    /// Whether it is cut.
    pub fn is_cut(&self) -> bool {
        self.shared.cut.load(Ordering::Relaxed)
    }

    /// It passes connections on again.
    pub fn heal(&self) {
        self.shared.passes_max.store(u64::MAX, Ordering::Relaxed);
        self.shared.cut.store(false, Ordering::Relaxed);
    }
}

impl Shared {
    fn cut(&self) {
        self.cut.store(true, Ordering::Relaxed);
        for stream in self.open.lock().unwrap().drain(..) {
            // It may be closed already.
            stream.shutdown(Shutdown::Both).ok();
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.cut();
        // Wakes the accepting thread, which sees that it is over.
        TcpStream::connect(self.address()).ok();
    }
}

/// One direction: a thread that reads and notes when, and one that writes when it is time.
fn pass(shared: &Arc<Shared>, (mut from, mut to): (TcpStream, TcpStream), paced: bool) {
    let (sender, receiver) = mpsc::sync_channel::<(Instant, Vec<u8>)>(4096);
    let delay = shared.delay;
    let reading = Arc::clone(shared);
    std::thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(count) = from.read(&mut buffer)
            && count > 0
        {
            if let Some(pace) = reading.pace.as_ref().filter(|_| paced) {
                pace.wait(count);
            }
            let due = Instant::now() + delay;
            if sender.send((due, buffer[..count].to_vec())).is_err() {
                break;
            }
        }
    });
    let shared = Arc::clone(shared);
    std::thread::spawn(move || {
        while let Ok((due, bytes)) = receiver.recv() {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let after = shared.passed.load(Ordering::Relaxed) + bytes.len() as u64;
            if after > shared.passes_max.load(Ordering::Relaxed) {
                shared.cut();
                break;
            }
            if let Some(recording) = &mut *shared.recording.lock().unwrap() {
                recording.extend_from_slice(&bytes);
            }
            if to.write_all(&bytes).is_err() {
                break;
            }
            let count = bytes.len() as u64;
            shared.passed.fetch_add(count, Ordering::Relaxed);
        }
        to.shutdown(Shutdown::Both).ok();
    });
}
