package avro

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/internal/schema/jsonscan"
)

// encoder converts JSON to Avro's binary encoding.
type encoder struct {
	out   []byte
	start int // of the payload in out
	steps int
	// inDefault is set while the JSON comes from the schema. Defaults know neither tags nor logical types.
	inDefault bool
}

// Encode implements [format.Schema].
func (s *schema) Encode(dst, json []byte, message string) ([]byte, error) {
	if message != "" {
		return nil, fmt.Errorf("message %q: only Protobuf schemas have messages", message)
	}
	v, err := parseJSON(json, 2*(format.MaxDepth+1), false) // each level may have the tag of a union
	if err != nil {
		return nil, err
	}
	e := encoder{out: slices.Grow(dst, min(len(json), maxPayload)), start: len(dst)}
	if err := e.value(s.root, v, 0); err != nil {
		return nil, err
	}
	if e.exhausted() {
		return nil, errTooExpensive
	}
	if s.root.kind == "bytes" { // Confluent's serializers write no length
		_, size := binary.Varint(e.out[e.start:])
		return append(e.out[:e.start], e.out[e.start+size:]...), nil
	}
	return e.out, nil
}

func (e *encoder) exhausted() bool { return e.steps > maxSteps || len(e.out)-e.start > maxPayload }

func (e *encoder) long(n int) { e.out = binary.AppendVarint(e.out, int64(n)) }

func (e *encoder) text(text string) {
	e.long(len(text))
	e.out = append(e.out, text...)
}

func isOneOf(v *value, kinds string) bool { return strings.IndexByte(kinds, byte(v.Kind)) >= 0 }

func mismatch(n *node, v *value) error { return fmt.Errorf("expected %s, but found %s", n, v) }

// value converts a value that is inside depth records, arrays and maps.
func (e *encoder) value(n *node, v *value, depth int) error {
	e.steps += 1 + (len(v.Key)+len(v.Text))/32
	switch {
	case e.exhausted():
		return errTooExpensive
	case depth > format.MaxDepth:
		return errTooDeep
	case n.kind == "union" && e.inDefault:
		return e.unionDefault(n, v, depth)
	case n.kind == "union":
		return e.union(n, v, depth)
	}
	if usual, other := n.jsonForms(); !isOneOf(v, usual) && !isOneOf(v, other) {
		return mismatch(n, v)
	}
	switch n.kind {
	case "boolean":
		if v.Kind == 't' {
			e.out = append(e.out, 1)
		} else {
			e.out = append(e.out, 0)
		}
	case "int", "long":
		return e.integer(n, v)
	case "float", "double":
		if e.inDefault && v.Kind == '"' {
			return mismatch(n, v)
		}
		return e.float(n, v)
	case "string":
		e.text(v.Text)
	case "bytes", "fixed":
		return e.bytes(n, v)
	case "enum":
		i, ok := n.index[v.Text]
		if !ok {
			return fmt.Errorf("%s is not a symbol of %s", v, n)
		}
		e.long(i)
	case "record":
		return e.record(n, v, depth+1)
	case "array", "map":
		return e.collection(n, v, depth+1)
	}
	return nil
}

// bits returns the size of a numeric type.
func (n *node) bits() int {
	if n.kind == "int" || n.kind == "float" {
		return 32
	}
	return 64
}

func (e *encoder) integer(n *node, v *value) error {
	if v.Kind == '"' && !e.inDefault {
		count, err := n.time.parse(v)
		e.out = binary.AppendVarint(e.out, count)
		return err
	}
	count, err := strconv.ParseInt(jsonscan.Integer(v.Text), 10, n.bits())
	if v.Kind != '0' || err != nil {
		return fmt.Errorf("expected %s (a %d-bit integer), but found %s", n, n.bits(), v)
	}
	e.out = binary.AppendVarint(e.out, count)
	return nil
}

func (e *encoder) float(n *node, v *value) error {
	if v.Kind == '"' && !isNonFinite(v.Text) {
		return mismatch(n, v)
	}
	f, err := strconv.ParseFloat(v.Text, n.bits())
	inRange := err == nil
	// strconv takes up to a thousand times as long for a number with many digits, or outside the type's normal range.
	subnormal := math.Abs(f) < 0x1p-1022 || n.kind == "float" && math.Abs(f) < 0x1p-126
	if abnormal := subnormal || math.IsInf(f, 0); abnormal || len(v.Text) > 17 {
		exact, isNumber := jsonscan.ParseNumber(v.Text)
		if abnormal || len(exact.Digits) > 17 {
			e.steps += min(max(exact.Exponent, -exact.Exponent, len(exact.Digits)), 500)
		}
		inRange = inRange && (isNumber || v.Kind != '0')
	}
	if !inRange {
		return fmt.Errorf("%s is out of range for a %s", v, n)
	}
	if math.IsNaN(f) {
		f = math.Float64frombits(0x7ff8 << 48) // Java's NaN, which differs from Go's in one bit
	}
	if n.kind == "float" {
		e.out = binary.LittleEndian.AppendUint32(e.out, math.Float32bits(float32(f)))
	} else {
		e.out = binary.LittleEndian.AppendUint64(e.out, math.Float64bits(f))
	}
	return nil
}

func (e *encoder) bytes(n *node, v *value) error {
	convert := latin1
	if n.isDecimal() && !e.inDefault {
		convert = n.decimalBytes
	}
	data, err := convert(v)
	if err != nil {
		return err
	}
	if e.inDefault && len(data) < n.size && n.size <= format.MaxSchemaBytes { // Java pads a short default with zeros
		e.steps += n.size / 32
		data = append(data, make([]byte, n.size-len(data))...)
	}
	if n.kind == "bytes" {
		e.long(len(data))
	} else if len(data) != n.size {
		return fmt.Errorf("%s has the size %d, but %s has the size %d", n, n.size, v, len(data))
	}
	e.out = append(e.out, data...)
	return nil
}

// latin1 converts a string in which each character stands for one byte.
func latin1(v *value) ([]byte, error) {
	data := make([]byte, 0, len(v.Text))
	for _, r := range v.Text {
		if r > 0xff || v.Kind != '"' {
			return nil, fmt.Errorf(`expected bytes as a string of the characters \u0000 to \u00FF, but found %s`, v)
		}
		data = append(data, byte(r))
	}
	return data, nil
}

func (e *encoder) union(n *node, v *value, depth int) error {
	i := n.plainBranch(v.Kind)
	if v.Kind == '{' && len(v.Items) == 1 {
		if tagged, ok := n.index[v.Items[0].Key]; ok {
			i, v = tagged, v.Items[0]
		}
	}
	if i < 0 {
		var tags []string
		for _, branch := range n.branches[:min(len(n.branches), 20)] {
			tags = append(tags, branch.tag)
		}
		return fmt.Errorf(`%s fits either none or several of the types %s: to choose a type, write {"TYPE":VALUE}`,
			v, strings.Join(tags, ", "))
	}
	e.long(i)
	return e.value(n.branches[i], v, depth)
}

// unionDefault uses the first branch that the default matches, as Avro 1.12 specifies.
func (e *encoder) unionDefault(n *node, v *value, depth int) error {
	start := len(e.out)
	for i, branch := range n.branches {
		e.long(i)
		if err := e.value(branch, v, depth); err == nil || e.exhausted() {
			return err
		}
		e.steps += 20 // for the message of the error
		e.out = e.out[:start]
	}
	return fmt.Errorf("%s matches no type of the union", v)
}

func (e *encoder) record(n *node, v *value, depth int) error {
	given := slices.Grow(make([]*value, 0, 16), len(n.fields))[:len(n.fields)]
	for _, member := range v.Items {
		e.steps += 1 + len(member.Key)/32
		if i, ok := n.index[member.Key]; ok {
			given[i] = member
		} else if !e.inDefault {
			return &fieldError{fmt.Sprintf("%.80s", member.Key), fmt.Errorf("%s has no such field", n)}
		}
	}
	e.steps += len(given) / 64 // a union's default can try a record again and again, and fail at its first field
	for i, f := range n.fields {
		var err error
		if member := given[i]; member != nil {
			err = e.value(f.typ, member, depth)
		} else {
			err = e.fillDefault(f, depth)
		}
		if err != nil {
			return &fieldError{f.name, err}
		}
	}
	return nil
}

func (e *encoder) fillDefault(f field, depth int) error {
	if f.defaultValue == absent {
		return errors.New("is missing, and has no default")
	}
	// Java reads "NaN" as a number only if it is the default of a float or double, not inside a union or an array.
	if f.typ.isFloat() && isNonFinite(f.defaultValue.Text) {
		e.steps++
		return e.float(f.typ, f.defaultValue)
	}
	if e.inDefault {
		return e.value(f.typ, f.defaultValue, depth)
	}
	e.inDefault = true
	defer func() { e.inDefault = false }()
	if err := e.value(f.typ, f.defaultValue, depth); err != nil {
		return fmt.Errorf("cannot use the default: %w", err)
	}
	return nil
}

func (e *encoder) collection(n *node, v *value, depth int) error {
	if len(v.Items) > 0 {
		e.long(len(v.Items))
	}
	for i, item := range v.Items {
		if n.kind == "map" {
			e.text(item.Key)
		}
		err := e.value(n.element, item, depth)
		if err != nil && n.kind == "map" {
			return &fieldError{fmt.Sprintf("[%.80q]", item.Key), err}
		}
		if err != nil {
			return &fieldError{fmt.Sprintf("[%d]", i), err}
		}
	}
	e.long(0)
	return nil
}
