//! A line of an access log, as mounts of heliofs and of JuiceFS write it.

use chrono::NaiveDateTime;

/// What of it counts.
#[derive(Debug, PartialEq)]
pub(super) struct Line<'a> {
    /// When the operation ended, by the clock of the machine and in its time zone.
    pub(super) time: NaiveDateTime,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) pid: u32,
    pub(super) operation: &'a str,
    pub(super) seconds: f64,
}

impl<'a> Line<'a> {
    /// `2021.01.15 08:26:11.003330 [uid:0,gid:0,pid:4403] write (17669,8666,4993160): OK <0.000010>`
    pub(super) fn parse(line: &'a str) -> Option<Self> {
        let (time, rest) = line.split_once(" [")?;
        let (ids, rest) = rest.split_once("] ")?;
        let mut ids = ids.split(',').map(|id| id.split_once(':'));
        let mut id = |wanted: &str| {
            let (name, id) = ids.next()??;
            id.parse().ok().filter(|_| name == wanted)
        };
        let (operation, rest) = rest.split_once(' ')?;
        let (_, seconds) = rest.trim_end().rsplit_once('<')?;
        Some(Self {
            time: NaiveDateTime::parse_from_str(time, "%Y.%m.%d %H:%M:%S%.f").ok()?,
            uid: id("uid")?,
            gid: id("gid")?,
            pid: id("pid")?,
            operation: operation.trim_end_matches(':'),
            seconds: seconds.strip_suffix('>')?.parse().ok()?,
        })
    }
}

/// How many lines the log lacks at this one.
pub(super) fn left_out(line: &str) -> u64 {
    let number = line
        .strip_prefix("# ")
        .and_then(|rest| rest.split_once(" lines left out"));
    number
        .and_then(|(number, _)| number.parse().ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_juicefs_are_understood() {
        let text = "2021.01.15 08:26:11.003330 [uid:1,gid:2,pid:4403] write (17669,8666,4993160): OK <0.000010>";
        let line = Line::parse(text).unwrap();
        assert_eq!((line.uid, line.gid, line.pid), (1, 2, 4403));
        assert_eq!((line.operation, line.seconds), ("write", 0.00001));
        assert_eq!(line.time.to_string(), "2021-01-15 08:26:11.003330");
        let text = "2021.01.15 08:26:11.1 [uid:0,gid:0,pid:1] lookup (1,a] <b> (c): no such file or directory <1.5>";
        assert_eq!(Line::parse(text).unwrap().seconds, 1.5);
        for text in ["", "#", "# 12 lines left out: …", &text[..60]] {
            assert_eq!(Line::parse(text), None, "{text}");
        }
        assert_eq!(left_out("# 12 lines left out: …"), 12);
        assert_eq!(left_out("#"), 0);
    }
}
