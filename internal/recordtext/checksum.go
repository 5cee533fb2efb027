package recordtext

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"hash/fnv"
	"strconv"
	"strings"

	"github.com/go-json-experiment/json/jsontext"
)

// checksumOf returns the "value_decoded_checksum" of decoded JSON and its Protobuf message type. An append stores the
// raw bytes of an exported record, and uses the checksum to notice that the user has edited the JSON instead. Decoding
// the bytes again would not do, because the destination may not have the schema, or may have another with that id.
//
// The checksum ignores what programs such as jq change unasked: white space, escapes, the order of members and the
// notation of numbers. Users keep exports, so the algorithm must not change.
func checksumOf(text []byte, message string) (string, error) {
	sum, err := hashValue(jsontext.NewDecoder(bytes.NewBuffer(text)))
	if err != nil {
		return "", err
	}
	return strconv.FormatUint(hashText(sum, message), 36), nil
}

// hashValue reads one JSON value, and returns its hash.
func hashValue(d *jsontext.Decoder) (uint64, error) {
	token, err := d.ReadToken()
	if err != nil {
		return 0, err
	}
	switch kind := token.Kind(); kind {
	case '{', '[':
		return hashElements(d, kind)
	case '0':
		return hashNumber(token.String()), nil
	default:
		return hashText(uint64(kind), token.String()), nil
	}
}

// hashElements reads the rest of an object or array, and adds up the hashes of its elements, each combined with its
// name or index.
func hashElements(d *jsontext.Decoder, kind jsontext.Kind) (uint64, error) {
	if d.StackDepth() > maxEmbeddedDepth {
		return 0, fmt.Errorf("the decoded JSON is nested more than %d levels deep", maxEmbeddedDepth)
	}
	sum := uint64(kind)
	for i := 0; d.PeekKind() != '}' && d.PeekKind() != ']'; i++ {
		name := strconv.Itoa(i)
		if kind == '{' {
			token, err := d.ReadToken()
			if err != nil {
				return 0, err
			}
			name = token.String()
		}
		element, err := hashValue(d)
		if err != nil {
			return 0, err
		}
		sum += hashText(element, name)
	}
	_, err := d.ReadToken()
	return sum, err
}

// hashNumber gives 1.50 and 15e-1 the same hash. It does not use float64, which would hide a change of the 18th digit.
func hashNumber(text string) uint64 {
	mantissa, exponentText, _ := strings.Cut(strings.ToLower(text), "e")
	whole, fraction, _ := strings.Cut(mantissa, ".")
	digits := strings.TrimLeft(whole+fraction, "-0")
	if digits == "" {
		return hashText(0, "0")
	}
	exponent, _ := strconv.ParseInt(cmp.Or(exponentText, "0"), 10, 64) // an overflow gives the nearest int64
	magnitude := exponent + int64(len(digits)-len(fraction))
	sign := "+"
	if text[0] == '-' {
		sign = "-"
	}
	return hashText(hashText(uint64(magnitude), sign), strings.TrimRight(digits, "0"))
}

// hashText combines a hash with a text. The text comes first, because FNV mixes its last byte poorly: the sums for
// {"a":1,"b":2} and {"a":2,"b":1} would often be equal.
func hashText(hash uint64, text string) uint64 {
	h := fnv.New64a()
	h.Write([]byte(text))
	h.Write(binary.BigEndian.AppendUint64(make([]byte, 0, 8), hash))
	return h.Sum64()
}
