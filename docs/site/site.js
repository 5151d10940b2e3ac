// The copy button of a transcript copies only the commands, without their prompts and output.
// It gets its text from this function of mdBook's book.js.
const wholeText = window.playground_text;
window.playground_text = (block, hidden) => {
  const text = wholeText(block, hidden);
  if (!block.querySelector('code.language-console')) return text;
  const commands = text.match(/(?<=^\$ )(?:.*\\\n)*.*(?:\n>.*)*/gm);
  return commands ? commands.join('\n').replace(/^> ?/gm, '') : text;
};
