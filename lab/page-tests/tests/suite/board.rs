//! Hundreds of messages on the board of the lab's page, in a real browser. The page then draws them as pixels: see
//! `dots.js`.

use anyhow::Result;
use browser::Browser;
use lab_page_tests::{Lab, SOON, number};
use serde_json::Value;

/// Loads a run of a gossip protocol over slow and lossy links, and jumps to a moment after one second. Returns the
/// number of messages in flight.
const LOAD: &str = "(async () => {
    const run = JSON.parse(JSON.stringify(lab.protocols.find(about => about.name === 'gossip').runs[0]));
    Object.assign(run.setup, { n: 7, watched: [] });
    Object.assign(run.script, { acts: [], end: { events: 20000, at_us: 2000000 } });
    Object.assign(run.script.network, { delay_us_min: 200000, delay_us_max: 400000, drop_per_mille: 100 });
    await lab.load(run);
    lab.seek(lab.recording.countAt(1e6));
    return lab.recording.at(lab.k).flying.size;
})()";

/// Draws the board with pixels, with paths, and without messages. Returns how many colour components of the first
/// drawing differ by more than half of their range from the second and from the third drawing.
const COMPARE: &str = "(() => {
    const stage = lab.stage, { width, height } = stage.canvas, { pathsMax } = stage;
    const drawn = max => {
        stage.pathsMax = max;
        stage.draw(lab.recording.at(lab.k), lab.us, lab.recording);
        const copy = new OffscreenCanvas(width, height).getContext('2d', { willReadFrequently: true });
        copy.drawImage(stage.canvas, 0, 0);
        return copy.getImageData(0, 0, width, height).data;
    };
    const [pixels, paths] = [drawn(pathsMax), drawn(Infinity)];
    stage.pathsMax = pathsMax;
    stage.drawMessages = () => { stage.drawLinks(stage.context, new Set()); return []; };
    const none = drawn(pathsMax);
    delete stage.drawMessages;
    const far = (a, b) => a.reduce((sum, part, nth) => sum + (Math.abs(part - b[nth]) > 128), 0);
    return [far(pixels, paths), far(pixels, none)];
})()";

/// Changes the size of the board several times. Returns the colours of its corner before the browser paints the next
/// frame, to detect whether the board flickers.
const RESIZE: &str = "new Promise(done => {
    const { board, canvas } = lab.stage, colours = new Set();
    const copy = new OffscreenCanvas(1, 1).getContext('2d', { willReadFrequently: true });
    const look = () => {
        copy.drawImage(canvas, 1 - canvas.width, 1 - canvas.height);
        colours.add([...copy.getImageData(0, 0, 1, 1).data].join());
    };
    const observer = new ResizeObserver(look);
    observer.observe(board);
    let turns = 0;
    const turn = () => {
        if (turns++ === 8) { observer.disconnect(); board.style.maxHeight = ''; return done([...colours]); }
        board.style.maxHeight = `${400 + 13.3 * turns}px`;
        setTimeout(turn, 50);
    };
    turn();
})";

#[test]
#[ignore = "night: needs Chromium"]
fn many_messages_look_like_single_ones() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 1000)?);
    lab.visit(&browser)?;
    for dark in [false, true] {
        browser.prefer_dark(dark)?;
        let messages = number(&browser, LOAD)?;
        assert!(messages > 400, "{messages}");
        browser.wait("the board is drawn", SOON, "!lab.stage.dirty")?;
        let compared = browser.eval(COMPARE)?;
        let (other, messages) = (compared[0].as_u64(), compared[1].as_u64());
        assert!(other < Some(200) && messages > Some(20_000), "dark: {dark}, {compared}");
        let card = if dark { "25,29,37,255" } else { "255,255,255,255" };
        assert_eq!(browser.eval(RESIZE)?, Value::from(vec![card]), "dark: {dark}");
    }
    assert_eq!(browser.console()?, Vec::<String>::new());
    Ok(())
}
