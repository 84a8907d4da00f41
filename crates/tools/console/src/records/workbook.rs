//! Records as an Excel workbook (ECMA-376), whose cells have types. A spreadsheet guesses those of
//! a CSV file, and so turns the key `00052242` into a number.
//!
//! The file is a stream: it holds only the current row, and lists its sheets at its end.

use std::{
    fmt::Write as _,
    io::{self, Write},
    sync::Arc,
};

use parking_lot::Mutex;
use quipu_client::StoredRecord;
use zip::{
    CompressionMethod, ZipWriter,
    write::{SimpleFileOptions, StreamWriter},
};

/// The limits of Excel and LibreOffice. A cell counts units of UTF-16.
const MAX_ROWS: usize = 1 << 20;
const MAX_CELL_UNITS: usize = 32_767;
/// Not all programs read the extension of ZIP for entries of 4 GiB.
const MAX_SHEET_BYTES: usize = 1 << 30;
const CUT_NOTICE: &str = "… [cut: a cell has at most 32,767 characters. The JSON download has all]";
const COLUMNS: [&str; 7] = [
    "topic",
    "partition",
    "offset",
    "timestamp",
    "key",
    "value",
    "headers",
];
const SCHEMAS: &str = "http://schemas.openxmlformats.org";
const SPREADSHEET_TYPE: &str = "application/vnd.openxmlformats-officedocument.spreadsheetml";

/// The finished bytes of the archive, until the download takes them.
#[derive(Clone, Default)]
struct Output(Arc<Mutex<Vec<u8>>>);

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct Workbook {
    archive: ZipWriter<StreamWriter<Output>>,
    output: Output,
    sheets: usize,
    /// The rows and the bytes of the current sheet.
    rows: usize,
    bytes: usize,
}

impl Workbook {
    pub(super) fn new() -> io::Result<Self> {
        let output = Output::default();
        let mut workbook = Self {
            archive: ZipWriter::new_stream(output.clone()),
            output,
            sheets: 0,
            rows: 0,
            bytes: 0,
        };
        workbook.begin_sheet()?;
        Ok(workbook)
    }

    /// Adds a row, and moves the finished bytes of the file to `out`.
    pub(super) fn write(
        &mut self,
        out: &mut Vec<u8>,
        topic: &str,
        partition: u32,
        record: &StoredRecord,
    ) -> io::Result<()> {
        if self.rows == MAX_ROWS || self.bytes > MAX_SHEET_BYTES {
            self.end_sheet()?;
            self.begin_sheet()?;
        }
        let time = record.timestamp.to_rfc3339();
        let time = time.filter(|_| record.timestamp.get() >= 0);
        let headers = record.headers.iter();
        let headers = headers
            .map(|it| [&it.key[..], it.value.as_deref().unwrap_or_default()].join(&b": "[..]));
        let headers = Some(Vec::from_iter(headers).join(&b'\n')).filter(|it| !it.is_empty());
        self.add_row(&[
            text_cell(Some(topic.as_bytes())),
            format!("<c><v>{partition}</v></c>"),
            format!("<c><v>{}</v></c>", record.offset),
            text_cell(time.as_ref().map(String::as_bytes)),
            text_cell(record.key.as_deref()),
            text_cell(record.value.as_deref()),
            text_cell(headers.as_deref()),
        ])?;
        out.append(&mut self.output.0.lock());
        Ok(())
    }

    /// Returns the rest of the file.
    pub(super) fn finish(mut self) -> io::Result<Vec<u8>> {
        self.end_sheet()?;
        let (mut sheets, mut relations, mut types) = (String::new(), String::new(), String::new());
        let kinds = format!("{SCHEMAS}/officeDocument/2006/relationships");
        for it in 1..=self.sheets {
            let _ = write!(
                sheets,
                r#"<sheet name="Records {it}" sheetId="{it}" r:id="s{it}"/>"#
            );
            let _ = write!(
                relations,
                r#"<Relationship Id="s{it}" Type="{kinds}/worksheet" Target="worksheets/sheet{it}.xml"/>"#
            );
            let _ = write!(
                types,
                r#"<Override PartName="/xl/worksheets/sheet{it}.xml" ContentType="{SPREADSHEET_TYPE}.worksheet+xml"/>"#
            );
        }
        let related = |list: &str| {
            format!(
                r#"<Relationships xmlns="{SCHEMAS}/package/2006/relationships">{list}</Relationships>"#
            )
        };
        self.begin_part(
            "xl/workbook.xml",
            &format!(r#"<workbook xmlns="{SCHEMAS}/spreadsheetml/2006/main" xmlns:r="{kinds}"><sheets>{sheets}</sheets></workbook>"#),
        )?;
        self.begin_part("xl/_rels/workbook.xml.rels", &related(&relations))?;
        self.begin_part(
            "_rels/.rels",
            &related(&format!(
                r#"<Relationship Id="w" Type="{kinds}/officeDocument" Target="xl/workbook.xml"/>"#
            )),
        )?;
        self.begin_part(
            "[Content_Types].xml",
            &format!(r#"<Types xmlns="{SCHEMAS}/package/2006/content-types"><Default Extension="rels" ContentType="application/vnd.openxmlformats-package.relationships+xml"/><Override PartName="/xl/workbook.xml" ContentType="{SPREADSHEET_TYPE}.sheet.main+xml"/>{types}</Types>"#),
        )?;
        self.archive.finish()?;
        Ok(std::mem::take(&mut self.output.0.lock()))
    }

    fn begin_part(&mut self, name: &str, xml: &str) -> io::Result<()> {
        let options = SimpleFileOptions::default().compression_method(CompressionMethod::Deflated);
        self.archive
            .start_file(name, options.compression_level(Some(1)))?;
        write!(
            self.archive,
            r#"<?xml version="1.0" encoding="UTF-8"?>{xml}"#
        )
    }

    fn begin_sheet(&mut self) -> io::Result<()> {
        (self.sheets, self.rows, self.bytes) = (self.sheets + 1, 0, 0);
        self.begin_part(
            &format!("xl/worksheets/sheet{}.xml", self.sheets),
            &format!(r#"<worksheet xmlns="{SCHEMAS}/spreadsheetml/2006/main"><sheetData>"#),
        )?;
        self.add_row(&COLUMNS.map(|it| text_cell(Some(it.as_bytes()))))
    }

    fn add_row(&mut self, cells: &[String]) -> io::Result<()> {
        let row = format!("<row>{}</row>", cells.concat());
        (self.rows, self.bytes) = (self.rows + 1, self.bytes + row.len());
        self.archive.write_all(row.as_bytes())
    }

    fn end_sheet(&mut self) -> io::Result<()> {
        self.archive.write_all(b"</sheetData></worksheet>")
    }
}

fn text_cell(bytes: Option<&[u8]>) -> String {
    let Some(bytes) = bytes else {
        return "<c/>".to_owned();
    };
    let mut text = visible(bytes);
    if text.encode_utf16().count() > MAX_CELL_UNITS {
        let mut room = MAX_CELL_UNITS - CUT_NOTICE.len();
        let fits = |it: &char| {
            room.checked_sub(it.len_utf16())
                .map(|rest| room = rest)
                .is_some()
        };
        text = text.chars().take_while(fits).collect();
        text.push_str(CUT_NOTICE);
    }
    let text = text
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;");
    // Readers take `_x0041_` for an escaped character.
    let text = text.replace("_x", "_x005F_x");
    format!(r#"<c t="inlineStr"><is><t xml:space="preserve">{text}</t></is></c>"#)
}

/// Escapes the characters that XML cannot hold, and the bytes that are not UTF-8.
fn visible(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\t' | '\n' => text.push(character),
                '\r' | '\u{fffe}' | '\u{ffff}' => text.extend(character.escape_default()),
                _ if character.is_control() => _ = write!(text, "\\x{:02x}", u32::from(character)),
                _ => text.push(character),
            }
        }
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::io::{Cursor, Read};

    use quipu_client::{Offset, TimestampMs};

    use super::*;

    #[test]
    fn a_full_sheet_continues_on_the_next_one() {
        let record = |offset| StoredRecord {
            offset: Offset::new(offset),
            timestamp: TimestampMs::new(0),
            key: None,
            value: None,
            headers: Vec::new(),
        };
        let (mut workbook, mut file) = (Workbook::new().unwrap(), Vec::new());
        workbook.rows = MAX_ROWS - 1;
        for offset in [7, 8] {
            workbook.write(&mut file, "t", 0, &record(offset)).unwrap();
        }
        file.extend(workbook.finish().unwrap());
        let mut archive = zip::ZipArchive::new(Cursor::new(file)).unwrap();
        let mut read = |name| {
            let mut text = String::new();
            archive
                .by_name(name)
                .unwrap()
                .read_to_string(&mut text)
                .unwrap();
            text
        };
        assert_eq!(read("xl/workbook.xml").matches("<sheet ").count(), 2);
        for (name, offset) in [
            ("xl/worksheets/sheet1.xml", 7),
            ("xl/worksheets/sheet2.xml", 8),
        ] {
            let sheet = read(name);
            assert_eq!(sheet.matches("<row>").count(), 2, "{sheet}");
            assert!(sheet.contains(&format!("<v>{offset}</v>")), "{sheet}");
        }
    }
}
