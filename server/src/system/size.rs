//! Parses and formats human-readable byte sizes.

/// Formats a size with a binary unit, such as `16.0 KiB` or `61.2 MiB`.
pub fn brief_bytes(bytes: u64) -> String {
    let (unit, name) = match bytes {
        0..0x400 => return format!("{bytes} bytes"),
        0x400..0x10_0000 => (1 << 10, "KiB"),
        0x10_0000..0x4000_0000 => (1 << 20, "MiB"),
        _ => (1 << 30, "GiB"),
    };
    format!("{:.1} {name}", bytes as f64 / f64::from(unit))
}

/// Parses a size in bytes: `67108864`, `64KiB`, `64MiB`, `1GiB`, or `1Gi` as in Kubernetes.
///
/// # Errors
/// The text is not a valid size, or the size is too large. The message says what was expected.
pub fn bytes(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (digits, unit) = text.split_at(end);

    let unit: u64 = match unit.trim() {
        "" | "B" => 1,
        "KiB" | "Ki" | "K" => 1 << 10,
        "MiB" | "Mi" | "M" => 1 << 20,
        "GiB" | "Gi" | "G" => 1 << 30,
        _ => {
            return Err(
                "expected a number of bytes or a size such as 64KiB, 64MiB or 1GiB".to_owned()
            );
        }
    };

    let count: u64 = digits
        .parse()
        .map_err(|_| "expected a number of bytes or a size such as 64MiB".to_owned())?;
    count.checked_mul(unit).ok_or_else(|| "the size is too large".to_owned())
}
