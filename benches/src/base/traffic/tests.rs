//! Tests of the schedules, and of reading recordings.

use super::*;

fn entries(mut source: Box<dyn Source>, seconds: f64) -> Vec<(f64, usize)> {
    let all = std::iter::repeat_with(|| source.take());
    all.map(|entry| (entry.at_s, entry.bytes))
        .take_while(|(at_s, _)| *at_s < seconds)
        .collect()
}

pub(super) fn recorded(text: impl AsRef<[u8]>) -> Result<Traffic, String> {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), text).expect("written");
    Traffic::parse(&file.path().to_string_lossy())
}

pub(super) fn read(text: &str) -> Recording {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), text).expect("written");
    Recording::read(file.path()).expect(text)
}

#[test]
fn every_refusal_gives_the_command_that_lists_a_clip() {
    for (file, cause) in [
        (
            &b"\0\0\0\x20ftypisom\0\0\x02\0isomiso2"[..],
            "a clip is not read itself",
        ),
        (b"{\n  \"packets\": [\n { \"size\": \"9\" }\n]}", "only its CSV"),
        (b"0,100\n20,large\n", "line 2"),
    ] {
        let error = recorded(file).expect_err(cause);
        assert!(
            error.contains(cause) && error.contains("-select_streams V:0"),
            "{error}"
        );
    }
}

#[test]
fn voice_has_spurts_and_pauses_of_the_stated_lengths() {
    let voice = |seed| entries(Traffic::VOICE.source(Pace::new(50.0, 160, 0.0, seed)), 10_000.0);
    let frames = voice(1);
    let gaps = frames.windows(2).map(|pair| pair[1].0 - pair[0].0 - 0.02);
    let pauses: Vec<f64> = gaps.filter(|gap| *gap > 0.01).collect();
    let pause_s = pauses.iter().sum::<f64>() / pauses.len() as f64;
    let talk_s = frames.len() as f64 * 0.02 / pauses.len() as f64;
    assert!(
        (talk_s - 1.0).abs() < 0.1 && (pause_s - 1.6).abs() < 0.1,
        "{talk_s} {pause_s}"
    );
    assert!(frames == voice(1) && frames != voice(2));
}

#[test]
fn video_has_a_key_frame_every_two_seconds() {
    let pictures = entries(Traffic::VIDEO.source(Pace::new(30.0, 3000, 0.5, 1)), 20.0);
    let (keys, others): (Vec<_>, Vec<_>) = pictures.into_iter().partition(|(_, bytes)| *bytes == 30_000);
    assert_eq!((keys.len(), others.len()), (10, 590));
    assert!(
        keys.windows(2)
            .all(|pair| (pair[1].0 - pair[0].0 - 2.0).abs() < 1e-6)
    );
    assert!(
        others
            .iter()
            .all(|(at_s, bytes)| *at_s >= 0.0 && (1500..=4500).contains(bytes))
    );
    assert_eq!(Vec::from_iter(pieces(2500)), [1100, 1100, 300]);
    assert_eq!(
        (Vec::from_iter(pieces(1500)), Vec::from_iter(pieces(0))),
        (vec![1500], vec![0])
    );
}

#[test]
fn a_recording_repeats_in_the_unit_of_its_header() {
    for text in [
        "1000,1\n1010,2\n1040,3\n",
        "Size;Time (s)\r\n1;5\r\n2;5,01\r\n3;5,04\r\n",
        "frame.time_relative\tframe.len\n0\t1\n0.01\t2\n0.04\t3\n",
        "Time,Length\n0,1\n10,2\n40,3\n",
        "Time,Length\n0.000000,1\n0.010000,2\n0.040000,3\n",
        r#""No.","Time","Source","Destination","Protocol","Length","Info"
"1","0.000000","10.0.0.1","10.0.0.2","RTP","1","PT=opus; SSRC=0x1, Seq=1 | Mark"
"2","0.010000","10.0.0.1","10.0.0.2","RTP","2","PT=opus, Seq=2"
"3","0.040000","10.0.0.1","10.0.0.2","RTP","3",""
"#,
    ] {
        let sent = entries(
            recorded(text).expect(text).source(Pace::new(50.0, 2, 0.0, 1)),
            0.6,
        );
        assert_eq!(sent.len(), 30, "{text}");
        for pair in sent.windows(2) {
            let gap_s = [0.01, 0.03, 0.02][pair[0].1 - 1];
            assert!(
                pair[0].0 >= 0.0 && (pair[1].0 - pair[0].0 - gap_s).abs() < 1e-6,
                "{text}"
            );
        }
    }
}

/// The times of a sender's key frames in the first 3 s of a measurement, in tenths of a second. Its clip has ten
/// pictures a second for four minutes, and a key frame after every `interval` pictures.
fn measured_key_frames(interval: usize, phase: f64, seed: u64) -> Vec<usize> {
    let line = |number: usize| {
        let flags = if number.is_multiple_of(interval) {
            "K_"
        } else {
            "__"
        };
        format!("{:.1},900,{flags}\n", number as f64 / 10.0)
    };
    let clip = recorded(String::from_iter((0..2400).map(line))).expect("a clip");
    let mut source = clip.source(Pace::new(10.0, 900, phase, seed));
    source.measure_from(0.5);

    let sent = Vec::from_iter((0..35).map(|_| source.take()));
    assert!(
        sent.windows(2)
            .all(|pair| (pair[1].at_s - pair[0].at_s - 0.1).abs() < 1e-6)
    );
    (0..30).filter(|tenth| sent[5 + tenth].is_key).collect()
}

#[test]
fn a_clip_begins_its_measurement_at_a_key_frame_and_later_senders_are_staggered() {
    for seed in 1..4 {
        assert_eq!(measured_key_frames(2400, 0.0, seed), [0]);
        assert_eq!(measured_key_frames(2400, 0.52, seed), [10]);
        assert_eq!(measured_key_frames(10, 0.0, seed), [0, 10, 20]);
        assert_eq!(measured_key_frames(10, 0.52, seed), [5, 15, 25]);
    }
}

#[test]
fn the_frames_of_a_recorded_voice_are_not_lengthened_by_its_pauses() {
    for (text, expected_ms) in [
        ("0 50\n20 50\n40 50\n440 3\n840 50\n860 50\n", Some(20.0)),
        ("0 50\n20 50\n420 3\n820 3\n1220 3\n", Some(20.0)),
        ("0 3\n400 3\n520 50\n", Some(120.0)),
        ("0 3\n400 3\n800 3\n", None),
    ] {
        assert_eq!(recorded(text).expect(text).frame_ms(), expected_ms, "{text}");
    }
    assert_eq!(Traffic::VOICE.frame_ms(), Some(20.0));
}

/// Checks the times, in seconds since the first, at which the lines of a file are played.
fn assert_times(text: &str, expected_s: &[f64]) {
    let recording = read(text);
    let rounded = recording
        .entries
        .iter()
        .map(|entry| (entry.at_s * 1e6).round() / 1e6);
    assert_eq!(Vec::from_iter(rounded), expected_s, "{text}");
}

#[test]
fn a_sparse_capture_of_wireshark_is_in_seconds_too() {
    assert_times("No.,Time,Length\n1,0,9\n2,20,9\n", &[0.0, 20.0]);
    assert_times("Time,Length\n0.000000,9\n2.000000,9\n", &[0.0, 2.0]);
    assert_times("_ws.col.Time,frame.len\n0.000,9\n2.000,9\n", &[0.0, 2.0]);

    assert_times("Time,Length\n0.000000,9\n20.000000,9\n", &[0.0, 0.02]);
    assert_times("Time,Length\n0,9\n2.5,9\n", &[0.0, 0.0025]);
}

#[test]
fn each_time_format_of_wireshark_gives_the_same_times() {
    for (title, times) in [
        ("Time", ["11:59:59.500000", "12:00:00.000000", "12:00:00.250000"]),
        ("Time", ["23:59:59,5", "00:00:00", "00:00:00,250"]),
        (
            "UTC time",
            [
                "23:59:59.500000000Z",
                "00:00:00.000000000Z",
                "00:00:00.250000000Z",
            ],
        ),
        (
            "Time",
            [
                "2024-02-29 23:59:59.50",
                "2024-03-01 00:00:00.00",
                "2024-03-01 00:00:00.25",
            ],
        ),
        (
            "Time",
            [
                "2024/366 23:59:59.50",
                "2025/001 00:00:00.00",
                "2025/001 00:00:00.25",
            ],
        ),
        (
            "Time",
            ["1735689599.500000", "1735689600.000000", "1735689600.250000"],
        ),
        (
            "Time",
            ["59m 59.500000s", "1h  0m  0.000000s", "1h  0m  0.250000s"],
        ),
        ("Delta time", ["7.000000", "0.500000", "0.250000"]),
    ] {
        let lines = times.map(|time| format!("\"{time}\",\"9\"\n")).concat();
        assert_times(&format!("\"{title}\",\"Length\"\n{lines}"), &[0.0, 0.5, 0.75]);
    }
}

#[test]
fn a_recording_that_cannot_be_played_is_refused_with_the_line() {
    for (text, said) in [
        ("0,1\n20,1\n\n10,1\n", "line 4: the time is earlier"),
        ("12:00:01,1\n12:00:00,1\n", "line 2: the time is earlier"),
        (
            "23:59:58,1\n00:00:00,1\n23:59:59,1\n",
            "line 3: the time is earlier",
        ),
        ("No.,Time,Length\n1,0,9\n2,0.021,9\n3,0.019,9\n", "Delta time"),
        ("0,1\n20,9999999\n", "line 2: the size is above"),
        ("0,1\n1e30,1\n", "line 2: the time is more than a day"),
        ("5,160\n", "line 1: at least two"),
        ("0,160\n0.02,160\n", "time_s"),
    ] {
        let error = recorded(text).expect_err(text);
        assert!(error.contains(said), "{text:?}: {error}");
    }
}

#[test]
fn a_capture_is_refused_with_its_format_and_the_way_to_convert_it() {
    for (start, format) in [
        (b"\xd4\xc3\xb2\xa1\x02\0", "a pcap capture"),
        (b"\xa1\xb2\x3c\x4d\0\x02", "a pcap capture"),
        (b"\n\r\r\n\x1c\0", "a pcapng capture"),
    ] {
        let error = recorded(start).expect_err(format);
        assert!(error.contains(format) && error.contains("tshark -r"), "{error}");
    }
}

#[test]
fn a_table_of_something_else_than_times_and_sizes_is_refused() {
    for header in [
        "time_ms,kbit_per_s",
        "time,Mbps",
        "time,bitrate",
        "time_s,bytes/s",
        "time,size_kB",
        "time,size (bits)",
        "Interval start,All Packets",
        "frame,size",
        "bytes,t",
        "time_min,size",
    ] {
        let error = recorded(format!("{header}\n100,5000\n200,5000\n")).expect_err(header);
        assert!(error.contains("a size in bytes"), "{error}");
    }

    for header in [
        "Zeit,Größe",
        "t,packet",
        "frame_time,packet_size",
        "ms,payload bytes",
        "packet_ts,packet_len",
        "frame_start,bytes",
        "time_ms,octet_count",
        "time_ms,size (8-bit bytes)",
    ] {
        assert_times(&format!("{header}\n100,5000\n200,5000\n"), &[0.0, 0.1]);
    }
    assert_times("time,kbit_per_s,size\n0,64,160\n20,64,160\n", &[0.0, 0.02]);
    assert_times("pts_time,size\n0.0,160\n0.5,160\n", &[0.0, 0.5]);
    assert_times("pts_time_ms,size,flags\n0,160,K_\n20,160,__\n", &[0.0, 0.02]);
}
