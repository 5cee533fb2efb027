// Handles JSON as text. JSON.parse would round 64-bit numbers, drop duplicate keys, and reorder numeric keys.

// maxIndent limits indentation, so that the formatted size of deeply nested JSON does not grow quadratically.
const maxIndent = 20;

// jsonToken matches a string, which may be cut off, an empty object or array, a punctuation mark, or a literal of valid JSON.
const jsonToken = /"[^"\\]*(?:\\.[^"\\]*)*"?|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;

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

// maxFieldDepth limits how deep fieldsOf looks into nested objects.
const maxFieldDepth = 4;

// fieldPath returns the CEL expression for a member of an object, such as value.id or headers["trace-id"].
export const fieldPath = (parent, name) => (/^[a-z_]\w*$/i.test(name) ? `${parent}.${name}` : `${parent}[${JSON.stringify(name)}]`);

// fieldsOf returns [path, JSON text] for each member of an object and of the objects in it. The JSON may be cut off, or invalid.
export function fieldsOf(json, parent, depth = 1) {
  const fields = [];
  const member = /\s*[{,]\s*("[^"\\]*(?:\\.[^"\\]*)*")\s*:\s*/y;
  if (!/^\s*\{/.test(json)) return fields;
  for (let match; (match = member.exec(json));) {
    const end = endOfValue(json, member.lastIndex);
    const path = fieldPath(parent, unquote(match[1]));
    const value = json.slice(member.lastIndex, end);
    if (/^\s*[,}]/.test(json.slice(end))) fields.push([path, value]); // otherwise the value may be incomplete
    if (value.startsWith("{") && depth < maxFieldDepth) fieldsOf(value, path, depth + 1).forEach((field) => fields.push(field));
    member.lastIndex = end;
  }
  return fields;
}

// unquote returns the content of a JSON string, and any other text as it is.
export function unquote(json) {
  try {
    return json.startsWith('"') ? JSON.parse(json) : json;
  } catch {
    return json;
  }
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
