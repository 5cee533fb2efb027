package auth

import (
	"cmp"
	"crypto/x509"
	"encoding/asn1"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// attributeSET is one relative distinguished name in a certificate's subject. The suffix SET makes package asn1 decode
// it as a set.
type attributeSET []struct {
	Type  asn1.ObjectIdentifier
	Value asn1.RawValue
}

var (
	// attributeNames maps the OIDs in a certificate's subject to their keywords in RFC 2253.
	attributeNames = map[string]string{
		"2.5.4.3":                    "CN",
		"2.5.4.6":                    "C",
		"2.5.4.7":                    "L",
		"2.5.4.8":                    "ST",
		"2.5.4.9":                    "STREET",
		"2.5.4.10":                   "O",
		"2.5.4.11":                   "OU",
		"0.9.2342.19200300.100.1.25": "DC",
		"0.9.2342.19200300.100.1.1":  "UID",
	}
	// textTags are the ASN.1 types whose values are printed as text. Others are printed in hexadecimal.
	textTags = []int{asn1.TagUTF8String, asn1.TagPrintableString, asn1.TagT61String, asn1.TagIA5String}
	// specialInValue matches the characters that need a backslash in such a text.
	specialInValue = regexp.MustCompile(`[,=+<>#;"\\]|^ | $`)
)

// subject returns the subject of a certificate as Java writes it, such as CN=shop,O=Example, because Kafka's ACLs have
// this name. Package pkix has another order, other keywords, and other escapes.
func subject(c *x509.Certificate) string {
	var sets []attributeSET
	if _, err := asn1.Unmarshal(c.RawSubject, &sets); err != nil {
		return ""
	}
	var parts []string
	for _, set := range slices.Backward(sets) {
		var attributes []string
		for _, a := range set {
			// As in RFC 2253, text values of known attributes are escaped, and all other values are written in
			// hexadecimal.
			name := attributeNames[a.Type.String()]
			value := fmt.Sprintf("#%x", a.Value.FullBytes)
			if name != "" && slices.Contains(textTags, a.Value.Tag) {
				value = specialInValue.ReplaceAllString(string(a.Value.Bytes), `\$0`)
			}
			attributes = append(attributes, cmp.Or(name, a.Type.String())+"="+value)
		}
		parts = append(parts, strings.Join(attributes, "+"))
	}
	return strings.Join(parts, ",")
}
