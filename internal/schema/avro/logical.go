package avro

import (
	"fmt"
	"math"
	"math/big"
	"strings"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/zue-log/zue/internal/schema/jsonscan"
)

// timeType is a logical type that counts units since 1970 or since midnight.
type timeType struct {
	kind   string
	unit   time.Duration
	layout string
}

const (
	day         = 24 * time.Hour
	clockLayout = "15:04:05.999999999"
	localLayout = time.DateOnly + "T" + clockLayout
)

var timeTypes = map[string]*timeType{
	"date":                   {"int", day, time.DateOnly},
	"time-millis":            {"int", time.Millisecond, clockLayout},
	"time-micros":            {"long", time.Microsecond, clockLayout},
	"timestamp-millis":       {"long", time.Millisecond, time.RFC3339Nano},
	"timestamp-micros":       {"long", time.Microsecond, time.RFC3339Nano},
	"timestamp-nanos":        {"long", time.Nanosecond, time.RFC3339Nano},
	"local-timestamp-millis": {"long", time.Millisecond, localLayout},
	"local-timestamp-micros": {"long", time.Microsecond, localLayout},
	"local-timestamp-nanos":  {"long", time.Nanosecond, localLayout},
}

// parseLogicalType ignores a logical type that is unknown or invalid, as the specification demands.
func (n *node) parseLogicalType() {
	logical := n.source.Get("logicalType").Text
	var valid bool
	switch logical {
	case "decimal":
		n.precision = naturalNumber(n.source.Get("precision"))
		if scale := n.source.Get("scale"); scale != absent {
			n.scale = naturalNumber(scale)
		}
		fits := n.kind == "bytes" || float64(n.precision) <= math.Log10(2)*(8*float64(n.size)-1)
		valid = fits && n.precision > 0 && n.scale >= 0 && n.scale <= n.precision
	case "big-decimal":
		valid = n.kind == "bytes"
	case "uuid":
		valid = n.kind == "string" || n.size == 16
	case "duration":
		valid = n.size == 12
	default:
		valid = timeTypes[logical] != nil && timeTypes[logical].kind == n.kind
	}
	if valid {
		n.logical = logical
		n.time = timeTypes[logical]
	}
}

// time converts a count of units, and reports whether the layout can express the result.
func (t *timeType) time(count int64) (time.Time, bool) {
	at := time.Unix(count*int64(day/time.Second), 0).UTC()
	if perSecond := int64(time.Second / t.unit); perSecond > 0 {
		at = time.Unix(count/perSecond, count%perSecond*int64(t.unit)).UTC()
	}
	if t.layout == clockLayout {
		return at, count >= 0 && count < int64(day/t.unit)
	}
	return at, at.Year() >= 0 && at.Year() <= 9999
}

func (t *timeType) parse(v *value) (int64, error) {
	at, err := time.Parse(t.layout, v.Text)
	if err != nil {
		example := time.Date(2026, 12, 31, 23, 59, 0, 0, time.UTC).Format(t.layout)
		return 0, fmt.Errorf("expected a number or a text such as %q, but found %s", example, v)
	}
	if t.layout == clockLayout {
		at = at.AddDate(1970, 0, 0)
	}
	count := at.Unix() / int64(day/time.Second)
	if perSecond := int64(time.Second / t.unit); perSecond > 0 {
		count = at.Unix()*perSecond + int64(at.Nanosecond())/int64(t.unit)
	}
	// time.Parse silently drops the digits after the ninth.
	fraction := v.Text[strings.IndexAny(v.Text, ".,")+1:]
	digits := len(fraction) - len(strings.TrimLeft(fraction, "0123456789"))
	if back, _ := t.time(count); !back.Equal(at) || digits > 9 {
		return 0, fmt.Errorf("%s is out of range, or more precise than %v", v, t.unit)
	}
	return count, nil
}

func (n *node) isDecimal() bool {
	return n.logical == "decimal" && n.precision <= maxPrecision && n.size <= maxPrecision
}

// decimalText converts a decimal from big-endian two's complement.
func (n *node) decimalText(data []byte) (string, error) {
	if len(data) > maxPrecision {
		return "", fmt.Errorf("a decimal of %d bytes exceeds the precision %d", len(data), n.precision)
	}
	sign, magnitude := "", new(big.Int).SetBytes(data)
	if len(data) > 0 && data[0] >= 0x80 {
		sign = "-"
		magnitude.Sub(new(big.Int).Lsh(big.NewInt(1), uint(8*len(data))), magnitude)
	}
	digits := magnitude.String()
	if len(digits) > n.precision {
		return "", fmt.Errorf("a decimal of %d digits exceeds the precision %d", len(digits), n.precision)
	}
	return sign + withPoint(digits, n.scale), nil
}

// decimalBytes is the reverse of decimalText.
func (n *node) decimalBytes(v *value) ([]byte, error) {
	parsed, isNumber := jsonscan.ParseNumber(v.Text)
	digits, fits := parsed.Scaled(n.scale, n.precision)
	if !isNumber || !fits {
		return nil, fmt.Errorf("expected a decimal with precision %d and scale %d, but found %s",
			n.precision, n.scale, v)
	}
	unscaled, _ := new(big.Int).SetString(digits, 10)
	var mask byte
	if unscaled.Sign() < 0 {
		unscaled.Not(unscaled)
		mask = 0xff
	}
	data := unscaled.FillBytes(make([]byte, max(n.size, unscaled.BitLen()/8+1)))
	for i := range data {
		data[i] ^= mask
	}
	return data, nil
}

func (n *node) isFloat() bool { return n.kind == "float" || n.kind == "double" }

func isNonFinite(text string) bool { return text == "NaN" || text == "Infinity" || text == "-Infinity" }

// jsonKinds are the values of jsontext.Kind: null, true, false, number, string, array and object.
const jsonKinds = `ntf0"[{`

// jsonForms returns the jsonKinds that a value of the type usually has, and those that it may also have.
func (n *node) jsonForms() (usual, other string) {
	if n.isDecimal() || n.time != nil {
		return `"`, "0"
	}
	switch n.kind {
	case "null":
		return "n", ""
	case "boolean":
		return "tf", ""
	case "int", "long":
		return "0", ""
	case "float", "double":
		return "0", `"`
	case "array":
		return "[", ""
	case "record", "map":
		return "{", ""
	}
	return `"`, ""
}

// choosePlainBranches gives each kind of JSON to the branch of a union that suits it better than all other branches.
func (n *node) choosePlainBranches() {
	for k, kind := range jsonKinds {
		n.plain[k] = -1
		best := 0
		for i, branch := range n.branches {
			usual, other := branch.jsonForms()
			score := 2*strings.Count(usual, string(kind)) + strings.Count(other, string(kind))
			if score > best {
				best, n.plain[k] = score, int16(i)
			} else if score == best {
				n.plain[k] = -1
			}
		}
	}
}

// plainBranch returns the branch of a union for a JSON value without a tag, or -1.
func (n *node) plainBranch(kind jsontext.Kind) int {
	return int(n.plain[strings.IndexByte(jsonKinds, byte(kind))])
}
