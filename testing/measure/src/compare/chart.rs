//! Charts with pairs of bars, as SVG. README.md has one that compares etcd and Quorate.

/// Sizes in pixels.
const WIDTH: f64 = 760.0;
const BARS_LEFT: f64 = 290.0;
const BAR_MAX: f64 = 340.0;
const ROW: f64 = 40.0;

/// The colours of the two bars.
const COLOURS: [&str; 2] = ["#9aa4b1", "#1f6feb"];

/// Bars with the same scale.
pub(crate) struct Panel<'a> {
    pub(crate) title: &'a str,
    pub(crate) rows: Vec<Row<'a>>,
}

/// Two bars, each with its value and its label.
pub(crate) struct Row<'a> {
    pub(crate) name: &'a str,
    pub(crate) bars: [(f64, String); 2],
}

/// Draws the panels one below the other. Texts must not contain markup.
pub(crate) fn draw(legend: [&str; 2], panels: &[Panel<'_>]) -> String {
    let (mut body, mut y) = (String::new(), 30.0);
    let mut add = |element: String| body.extend([&element, "\n"]);
    let bar = |x: f64, y: f64, width: f64, colour: &str, label: &str| {
        let (text_x, text_y) = (x + width + 6.0, y + 11.0);
        format!(
            r#"<rect x="{x}" y="{y}" width="{width:.1}" height="13" rx="2" fill="{colour}"/><text x="{text_x:.1}" y="{text_y}">{label}</text>"#
        )
    };
    add(bar(WIDTH - 160.0, y - 11.0, 13.0, COLOURS[0], legend[0]));
    add(bar(WIDTH - 96.0, y - 11.0, 13.0, COLOURS[1], legend[1]));
    for Panel { title, rows } in panels {
        add(format!(r#"<text x="20" y="{y}" font-size="15" font-weight="bold">{title}</text>"#));
        y += 16.0;
        let values = rows.iter().flat_map(|row| &row.bars).map(|(value, _)| *value);
        let scale = BAR_MAX / values.fold(f64::MIN_POSITIVE, f64::max);
        for Row { name, bars } in rows {
            let (x, middle) = (BARS_LEFT - 10.0, y + 18.0);
            add(format!(r#"<text x="{x}" y="{middle}" text-anchor="end">{name}</text>"#));
            for (((value, label), colour), down) in bars.iter().zip(COLOURS).zip([0.0, 15.0]) {
                add(bar(BARS_LEFT, y + down, value * scale, colour, label));
            }
            y += ROW;
        }
        y += 24.0;
    }
    let height = y - 20.0;
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{height}\" viewBox=\"0 0 {WIDTH} {height}\" \
         font-family=\"sans-serif\" font-size=\"13\" fill=\"#1f2328\">\n\
         <rect width=\"100%\" height=\"100%\" rx=\"8\" fill=\"#fff\"/>\n{body}</svg>\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_are_proportional_to_their_values() {
        let row = Row { name: "put", bars: [(1.0, "1x".into()), (4.0, "4x".into())] };
        let chart = draw(["a", "b"], &[Panel { title: "title", rows: vec![row] }]);
        assert!(chart.contains(r#"width="85.0""#) && chart.contains(r#"width="340.0""#), "{chart}");
    }
}
