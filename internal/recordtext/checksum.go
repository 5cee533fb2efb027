package recordtext

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"hash/fnv"
	"strconv"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/zue-log/zue/internal/schema/jsonscan"
)

// checksumOf returns the "value_decoded_checksum" of decoded JSON and its Protobuf message type. An append stores the
// raw bytes of an exported record, and uses the checksum to notice that the user has edited the JSON instead. Decoding
// the bytes again would not do, because the destination may not have the schema, or may have another with that id.
//
// The checksum ignores what programs such as jq change unasked: white space, escapes, the order of members and the
// notation of numbers. Users keep exports, so the algorithm must not change.
func checksumOf(text []byte, message string) (string, error) {
	const allowDuplicateNames = false
	r := jsonscan.Open(text, allowDuplicateNames)
	defer r.Close()
	sum, err := hashValue(r)
	if err != nil {
		return "", err
	}
	return strconv.FormatUint(hashText(sum, []byte(message)), 36), nil
}

// hashValue reads one JSON value, and returns its hash.
func hashValue(r *jsonscan.Reader) (uint64, error) {
	kind := r.PeekKind()
	if kind == '{' || kind == '[' {
		return hashElements(r, kind)
	}
	text, err := r.ReadValue()
	switch {
	case err != nil:
		return 0, err
	case kind == '0':
		return hashNumber(text), nil
	case kind == '"':
		text = jsonscan.Unquote(text)
	}
	return hashText(uint64(kind), text), nil
}

// hashElements reads an object or array, and adds up the hashes of its elements, each combined with its name or index.
func hashElements(r *jsonscan.Reader, kind jsontext.Kind) (uint64, error) {
	if _, err := r.ReadToken(); err != nil {
		return 0, err
	}
	if r.StackDepth() > maxEmbeddedDepth {
		return 0, fmt.Errorf("the decoded JSON is nested more than %d levels deep", maxEmbeddedDepth)
	}
	sum := uint64(kind)
	for i := int64(0); r.More(); i++ {
		var name []byte
		if kind == '{' {
			quoted, err := r.ReadValue()
			if err != nil {
				return 0, err
			}
			name = jsonscan.Unquote(quoted)
		} else {
			name = strconv.AppendInt(make([]byte, 0, 20), i, 10)
		}
		element, err := hashValue(r)
		if err != nil {
			return 0, err
		}
		sum += hashText(element, name)
	}
	_, err := r.ReadToken()
	return sum, err
}

// hashNumber gives 1.50 and 15e-1 the same hash. It does not use float64, which would hide a change of the 18th digit.
func hashNumber(text []byte) uint64 {
	digits := make([]byte, 0, 32) // without leading zeros
	var exponent, decimals int64
	inFraction := false
	for i, c := range text {
		if c == 'e' || c == 'E' {
			exponent, _ = strconv.ParseInt(string(text[i+1:]), 10, 64) // an overflow gives the nearest int64
			break
		}
		if inFraction {
			decimals++
		}
		inFraction = inFraction || c == '.'
		if c > '0' || c == '0' && len(digits) > 0 {
			digits = append(digits, c)
		}
	}
	if len(digits) == 0 {
		return hashText(0, []byte("0"))
	}
	magnitude := exponent + int64(len(digits)) - decimals
	sign := "+"
	if text[0] == '-' {
		sign = "-"
	}
	return hashText(hashText(uint64(magnitude), []byte(sign)), bytes.TrimRight(digits, "0"))
}

// hashText combines a hash with a text, as the 64-bit FNV-1a of the text and the big-endian hash. The text comes first,
// because FNV mixes its last byte poorly: the sums for {"a":1,"b":2} and {"a":2,"b":1} would often be equal.
func hashText(hash uint64, text []byte) uint64 {
	h := fnv.New64a()
	h.Write(text)
	h.Write(binary.BigEndian.AppendUint64(make([]byte, 0, 8), hash))
	return h.Sum64()
}
