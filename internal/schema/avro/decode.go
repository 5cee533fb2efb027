package avro

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"unicode/utf8"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/zue-log/zue/internal/schema/format"
)

// decoder converts Avro's binary encoding to JSON. After an error, its reads return zero values.
type decoder struct {
	in, out  []byte
	maxBytes int
	values   int
	err      error

	// These describe the object that was completed last, so that a union can tell whether it looks like a tag.
	members int
	lastKey string
}

// Decode implements [format.Schema].
func (s *schema) Decode(payload []byte, maxBytes int) ([]byte, string, error) {
	d := decoder{in: payload, maxBytes: maxBytes, out: make([]byte, 0, max(0, min(maxBytes, 2*len(payload)+128)))}
	if s.root.kind == "bytes" { // Confluent's serializers write no length
		d.bytes(s.root, d.take(int64(len(payload))))
		d.fits(0)
	} else {
		d.value(s.root, 0)
	}
	if len(d.in) > 0 {
		d.fail(fmt.Errorf("the record ends at byte %d of %d", len(payload)-len(d.in), len(payload)))
	}
	if d.err != nil {
		return nil, "", d.err
	}
	return d.out, "", nil
}

func (d *decoder) fail(err error) {
	if d.err == nil {
		d.err, d.in = err, nil
	}
}

// fits fails unless the output can grow by size bytes.
func (d *decoder) fits(size int) bool {
	if len(d.out)+size > d.maxBytes {
		d.fail(fmt.Errorf("the JSON is longer than %d bytes", d.maxBytes))
	}
	if d.values > maxValues {
		d.fail(errTooManyValues)
	}
	return d.err == nil
}

func (d *decoder) long() int64 {
	n, size := binary.Varint(d.in)
	if size <= 0 {
		d.fail(errors.New("an integer is truncated or too long"))
		return 0
	}
	d.in = d.in[size:]
	return n
}

func (d *decoder) take(size int64) []byte {
	if size < 0 || size > int64(len(d.in)) {
		d.fail(fmt.Errorf("a value has the length %d, but the rest of the record has the length %d", size, len(d.in)))
		return nil
	}
	data := d.in[:size]
	d.in = d.in[size:]
	return data
}

// position reads the position of a symbol or a branch.
func (d *decoder) position(n *node) (int, bool) {
	i := d.long()
	if i < 0 || i >= int64(len(n.index)) {
		d.fail(fmt.Errorf("the index %d is out of range for the %s", i, n))
	}
	return int(i), d.err == nil
}

// value converts a value that is inside depth records, arrays and maps.
func (d *decoder) value(n *node, depth int) {
	if depth > format.MaxDepth {
		d.fail(errTooDeep)
		return
	}
	if n.kind != "union" {
		d.values++
	}
	switch n.kind {
	case "null":
		d.out = append(d.out, "null"...)
	case "boolean":
		data := string(d.take(1))
		if data > "\x01" {
			d.fail(fmt.Errorf("%d is not a boolean", data[0]))
		}
		d.out = strconv.AppendBool(d.out, data == "\x01")
	case "int", "long":
		d.integer(n)
	case "float":
		data := d.take(4)
		if d.err == nil {
			d.float(float64(math.Float32frombits(binary.LittleEndian.Uint32(data))), 32)
		}
	case "double":
		data := d.take(8)
		if d.err == nil {
			d.float(math.Float64frombits(binary.LittleEndian.Uint64(data)), 64)
		}
	case "string":
		d.text()
	case "bytes":
		d.bytes(n, d.take(d.long()))
	case "fixed":
		d.bytes(n, d.take(int64(n.size)))
	case "enum":
		if i, ok := d.position(n); ok {
			d.out = appendQuoted(d.out, n.symbols[i])
		}
	case "union":
		d.union(n, depth)
	case "record":
		d.record(n, depth+1)
	case "array":
		d.array(n, depth+1)
	case "map":
		d.entries(n, depth+1)
	}
	d.fits(0)
}

func (d *decoder) integer(n *node) {
	count := d.long()
	if n.kind == "int" && count != int64(int32(count)) {
		d.fail(fmt.Errorf("%d is out of range for an int", count))
	}
	if t := n.time; t != nil {
		if at, ok := t.time(count); ok {
			d.out = append(at.AppendFormat(append(d.out, '"'), t.layout), '"')
			return
		}
	}
	d.out = strconv.AppendInt(d.out, count, 10)
}

func (d *decoder) float(f float64, bits int) {
	switch size := math.Abs(f); {
	case math.IsNaN(f):
		d.out = append(d.out, `"NaN"`...)
	case math.IsInf(f, 1):
		d.out = append(d.out, `"Infinity"`...)
	case math.IsInf(f, -1):
		d.out = append(d.out, `"-Infinity"`...)
	case size >= 1e-6 && size < 1e21:
		d.out = strconv.AppendFloat(d.out, f, 'f', -1, bits)
	default:
		d.out = strconv.AppendFloat(d.out, f, 'g', -1, bits)
	}
}

func (d *decoder) text() []byte {
	data := d.take(d.long())
	if !utf8.Valid(data) {
		d.fail(errors.New("a string is not valid UTF-8"))
	}
	// Escapes make a text up to six times as long, so check the limit while writing it.
	d.out = append(d.out, '"')
	for chunk := range slices.Chunk(data, 4096) {
		if !d.fits(len(chunk)) {
			break
		}
		d.out = appendEscaped(d.out, chunk)
	}
	d.out = append(d.out, '"')
	return data
}

func (d *decoder) bytes(n *node, data []byte) {
	if n.isDecimal() {
		text, err := n.decimalText(data)
		if err != nil {
			d.fail(err)
		}
		d.out = appendQuoted(d.out, text)
		return
	}
	d.out = append(d.out, '"')
	for _, c := range data {
		switch {
		case len(d.out) > d.maxBytes:
			return // the caller reports it
		case c >= ' ' && c <= '~' && c != '"' && c != '\\':
			d.out = append(d.out, c)
		default:
			d.out = appendEscape(d.out, c)
		}
	}
	d.out = append(d.out, '"')
}

// union writes the plain value if Encode would choose the same branch for it, and otherwise {"tag":value}.
func (d *decoder) union(n *node, depth int) {
	i, ok := d.position(n)
	if !ok {
		return
	}
	start := len(d.out)
	d.value(n.branches[i], depth)
	if d.err != nil {
		return
	}
	kind := jsontext.Value(d.out[start:]).Kind()
	looksTagged := false
	if kind == '{' && d.members == 1 {
		_, looksTagged = n.index[d.lastKey]
	}
	if looksTagged || n.plainBranch(kind) != i {
		d.values += 2 // the object and its key
		prefix := append(appendQuoted([]byte{'{'}, n.branches[i].tag), ':')
		d.out = append(slices.Insert(d.out, start, prefix...), '}')
	}
}

func (d *decoder) record(n *node, depth int) {
	d.out = append(d.out, '{')
	for i, f := range n.fields {
		if i > 0 {
			d.out = append(d.out, ',')
		}
		d.out = append(appendQuoted(d.out, f.name), ':')
		d.values++
		d.value(f.typ, depth)
		if d.err != nil {
			d.err = &fieldError{f.name, d.err}
			return
		}
		d.lastKey = f.name
	}
	d.members = len(n.fields)
	d.out = append(d.out, '}')
}

// blocks calls item for each item of an array or a map.
func (d *decoder) blocks(item func()) {
	done := 0
	for count := d.long(); count != 0; count = d.long() {
		if count < 0 {
			count = -count
			d.long() // the size of the block, for readers that skip it
		}
		if uint64(count) > maxValues {
			d.fail(errTooManyValues)
			return
		}
		for range count {
			if done > 0 {
				d.out = append(d.out, ',')
			}
			item()
			if d.err != nil {
				d.err = &fieldError{fmt.Sprintf("[%d]", done), d.err}
				return
			}
			done++
		}
	}
}

func (d *decoder) array(n *node, depth int) {
	d.out = append(d.out, '[')
	d.blocks(func() { d.value(n.element, depth) })
	d.out = append(d.out, ']')
}

func (d *decoder) entries(n *node, depth int) {
	seen := map[string]bool{}
	d.out = append(d.out, '{')
	d.blocks(func() {
		key := string(d.text())
		if seen[key] {
			d.fail(fmt.Errorf("the map has the key %.80q twice", key))
		}
		seen[key] = true
		d.values++
		d.out = append(d.out, ':')
		d.value(n.element, depth)
		d.lastKey = key
	})
	d.members = len(seen)
	d.out = append(d.out, '}')
}
