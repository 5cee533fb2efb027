// Handles JSON as text. JSON.parse would round 64-bit numbers, drop duplicate keys, and reorder numeric keys.

// maxIndent limits indentation, so that the formatted size of deeply nested JSON does not grow quadratically.
const maxIndent = 20;

// jsonToken matches a string, an empty object or array, a punctuation mark, or a literal of valid JSON.
const jsonToken = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;

// indent returns the tokens of valid JSON, with new white space between them.
export function indent(json) {
  let depth = 0;
  const newline = () => "\n" + "  ".repeat(Math.min(depth, maxIndent));
  return json.match(jsonToken).map((token) => {
    switch (token) {
      case "{":
      case "[":
        depth++;
        return token + newline();
      case "}":
      case "]":
        depth--;
        return newline() + token;
      case ",":
        return token + newline();
      case ":":
        return ": ";
      default:
        return token;
    }
  });
}

// parseResponse is like JSON.parse, but returns the members key_decoded and value_decoded of records as JSON texts.
export function parseResponse(json) {
  const member = /[{,]"(?:key|value)_decoded":/g; // cannot match inside a string, where quotes are escaped
  let quoted = "";
  let copiedUpTo = 0;
  while (member.test(json)) {
    const start = member.lastIndex;
    const end = endOfValue(json, start);
    quoted += json.slice(copiedUpTo, start) + JSON.stringify(json.slice(start, end));
    copiedUpTo = end;
    member.lastIndex = end;
  }
  return JSON.parse(quoted + json.slice(copiedUpTo));
}

function endOfValue(json, start) {
  let depth = 0;
  for (const { 0: token, index } of json.slice(start).matchAll(jsonToken)) {
    if (token === "{" || token === "[") depth++;
    if (token === "}" || token === "]") depth--;
    if (depth === 0) return start + index + token.length;
  }
  return json.length;
}

// stringifyRecord is the reverse of parseResponse for one record, whose decoded members must be valid JSON texts.
export function stringifyRecord(record) {
  const member = ([name, value]) => `"${name}":${name.endsWith("_decoded") ? value : JSON.stringify(value)}`;
  return `{${Object.entries(record).filter(([, value]) => value !== undefined).map(member).join(",")}}`;
}
