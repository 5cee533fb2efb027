package recordtext

import (
	"bytes"
	"slices"
	"strconv"
)

// checksumOf returns the "value_decoded_checksum" of decoded JSON and its Protobuf message type. An append stores the
// raw bytes of an exported record, and uses the checksum to notice that the user has edited the JSON instead. Decoding
// the bytes again would not do, because the destination may not have the schema, or may have another with that id.
//
// The checksum ignores what programs such as jq change unasked: white space, escapes, the order of members and the
// notation of numbers. Users keep exports, so the algorithm must not change.
func checksumOf(text []byte, message string) (string, error) {
	h := hasher{Scanner: NewScanner(text)}
	sum := h.hashValue()
	if h.failed || h.mayRepeatNames {
		if err := checkTokens(text); err != nil {
			return "", err
		}
	}
	return strconv.FormatUint(hashText(sum, message), 36), nil
}

// hasher computes the checksum of JSON text.
type hasher struct {
	Scanner
	mayRepeatNames bool // two names in one object have the same hash
}

// hashValue reads one JSON value, and returns its hash.
func (h *hasher) hashValue() uint64 {
	switch first := h.Peek(); first {
	case '{', '[':
		return h.hashElements(first)
	case '"':
		return hashText('"', h.Unquote())
	case 't', 'f', 'n':
		return hashText(uint64(first), h.Value())
	}
	return hashNumber(h.Value())
}

// hashElements reads an object or array, and adds up the hashes of its elements, each combined with its name or index.
func (h *hasher) hashElements(bracket byte) uint64 {
	if h.depth == maxEmbeddedDepth {
		h.fail()
		return 0
	}
	sum := uint64(bracket)
	names := make([]uint64, 0, 32)
	var index int64
	h.Elements(func(name []byte) {
		var nameHash uint64
		if bracket == '{' {
			nameHash = beginHash(name)
			names = append(names, nameHash)
		} else {
			nameHash = beginHash(strconv.AppendInt(make([]byte, 0, 20), index, 10))
			index++
		}
		sum += finishHash(nameHash, h.hashValue())
	})
	slices.Sort(names)
	if len(slices.Compact(names)) < len(names) {
		h.mayRepeatNames = true
	}
	return sum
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
		return hashText(0, "0")
	}
	magnitude := exponent + int64(len(digits)) - decimals
	sign := "+"
	if text[0] == '-' {
		sign = "-"
	}
	return hashText(hashText(uint64(magnitude), sign), bytes.TrimRight(digits, "0"))
}

// hashText combines a hash with a text, as the 64-bit FNV-1a of the text and the big-endian hash. The text comes first,
// because FNV mixes its last byte poorly: the sums for {"a":1,"b":2} and {"a":2,"b":1} would often be equal.
func hashText[Text string | []byte](hash uint64, text Text) uint64 {
	return finishHash(beginHash(text), hash)
}

// The parameters of FNV. Package hash/fnv is too slow for the many tiny texts of a record.
const fnvOffsetBasis, fnvPrime = 14695981039346656037, 1099511628211

func beginHash[Text string | []byte](text Text) uint64 {
	sum := uint64(fnvOffsetBasis)
	for i := range len(text) {
		sum = (sum ^ uint64(text[i])) * fnvPrime
	}
	return sum
}

func finishHash(sum, hash uint64) uint64 {
	for range 8 {
		sum = (sum ^ hash>>56) * fnvPrime
		hash <<= 8
	}
	return sum
}
