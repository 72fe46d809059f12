//! Reads through io_uring and AIO of a file that another host appends to.

use super::mappings::on_two_hosts;

/// `follow` opens a log that is known to be changing, and reads it while it grows. Its argument reads
/// four bytes of a descriptor.
const FOLLOW: &str = "
import mmap, struct, time
buffer = ctypes.create_string_buffer(4)
def call(number, *arguments):
    result = libc.syscall(number, *(ctypes.c_long(it) if type(it) is int else it for it in arguments))
    assert result >= 0, number
    return result
def append(data):
    with open(f'{there}/log', 'ab') as theirs:
        theirs.write(data)
def eventually(read):
    deadline = time.time() + 30
    while not (data := read()):
        assert time.time() < deadline, 'the end of the file does not move'
        time.sleep(0.01)
    return data
def follow(read):
    append(b'one ')
    earlier = os.open('log', os.O_RDONLY)
    append(b'two ')
    eventually(lambda: os.pread(earlier, 4, 4))
    fd = os.open('log', os.O_RDONLY)
    seen = read(fd, 0) + read(fd, 4)
    assert seen == b'one two ', seen
    append(b'six ')
    assert eventually(lambda: read(fd, 8)) == b'six '
";

#[test]
#[ignore = "needs root and FUSE"]
fn io_uring_reads_each_appended_byte_once() {
    let script = "
parameters = ctypes.create_string_buffer(120)
ring = call(425, 1, parameters)
word = lambda at: struct.unpack_from('I', parameters, at)[0]
tail, results = word(44), word(100)
queues, entries = mmap.mmap(ring, 4096), mmap.mmap(ring, 64, offset=0x10000000)
def read(fd, _):
    # IORING_OP_READ at the descriptor's position.
    struct.pack_into('BBHiqQI', entries, 0, 22, 0, 0, fd, -1, ctypes.addressof(buffer), 4)
    [count] = struct.unpack_from('I', queues, tail)
    struct.pack_into('I', queues, tail, count + 1)
    call(426, ring, 1, 1, 1, 0, 0)
    [length] = struct.unpack_from('i', queues, results + count % word(4) * 16 + 8)
    struct.pack_into('I', queues, word(80), count + 1)
    assert length >= 0, length
    return buffer.raw[:length]
follow(read)
";
    on_two_hosts(&format!("{FOLLOW}{script}"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn aio_reads_what_another_host_has_appended() {
    let (setup, submit) = (libc::SYS_io_setup, libc::SYS_io_submit);
    let events = libc::SYS_io_getevents;
    let script = format!(
        "
context = ctypes.c_long()
call({setup}, 1, ctypes.byref(context))
def read(fd, offset):
    fields = struct.pack('QIiHhIQQqQII', 0, 0, 0, 0, 0, fd, ctypes.addressof(buffer), 4, offset, 0, 0, 0)
    request, event = ctypes.c_char_p(fields), ctypes.create_string_buffer(32)
    call({submit}, context, 1, ctypes.byref(request))
    call({events}, context, 1, 1, event, 0)
    [length] = struct.unpack_from('q', event, 16)
    assert length >= 0, length
    return buffer.raw[:length]
follow(read)
"
    );
    on_two_hosts(&format!("{FOLLOW}{script}"));
}
