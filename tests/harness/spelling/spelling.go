// Package spelling is the table of the ways in which people type values and save files. Tests try it on every flag,
// file and field that takes such a value, so that they all have one grammar.
package spelling

import (
	"encoding/binary"
	"fmt"
	"strings"
	"testing"
	"time"
	"unicode/utf16"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/assert"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
)

// Kind is a kind of value.
type Kind struct {
	Same    []string          // spellings of one value
	Refused map[string]string // other texts, each with a part of its error message
}

// The kinds of values.
var (
	// Integer spells 1500.
	Integer = Kind{
		[]string{"1500", "00000000000000001500", "+1500", "1,500", "1_500", " 1500\r"},
		map[string]string{"0x5dc": "", "1.500": "", "1,50": "", "15e2": "", "1500x": "", "99999999999999999999": ""},
	}
	// Size spells 1,536,000,000 bytes.
	Size = Kind{
		[]string{"1536000000", "01536000000", "1,536,000,000", "1536000000 bytes", "1.536GB", "1536 mb", "1.536G",
			"1500000 KiB", "1500000Ki"},
		map[string]string{"1,5GB": "write 1.5GB", "1,536GB": "write 1.536GB or 1536GB",
			"1.500GB": "write 1.5GB or 1500GB", "1.5 bytes": "size", "1.5": "size", "-1GB": "size",
			"1GB2MB": "size", "9EiB": "out of range"},
	}
	// Duration spells 36 minutes.
	Duration = Kind{
		[]string{"36m", "036min", "36 minutes", "0h36m0s", "0.6 H", "0.025d", "0 weeks 2160 s", "2,160,000 ms"},
		map[string]string{"0,6h": "write 0.6h", "1M": "months", "1 year": "months",
			"1h30": "30 has no unit", "1.5.0s": "duration"},
	}
	// Time spells Instant, in forms that name a zone.
	Time = Kind{
		[]string{"2026-03-02T09:00:00Z", "2026-03-02t09:00:00.000z", "2026-03-02 10:00:00+01:00", "2026-03-02T10:00+0100",
			"2026-03-02 14:30:00.000 UTC+5:30", "2026-03-02 04:00:00 -0500 EST", "2026-03-02T10:00:00,000000000+01:00",
			"Mon Mar  2 09:00:00 UTC 2026", "Mon Mar  2 12:00:00 PM +03 2026", "Mon, 02 Mar 2026 10:00:00 +0100",
			"Mon 02 Mar 2026 09:00:00 AM UTC", "Mon  2 Mar 09:00:00 GMT 2026", "20260302T090000.000Z"},
		map[string]string{"02/03/2026": "day and month", "2026-02-30T09:00:00Z": "day out of range",
			"+2h": "time", "2026-03-02 10:00 XYZT": "zone"},
	}
	// Instant is the value of Time.
	Instant = time.Date(2026, 3, 2, 9, 0, 0, 0, time.UTC)
)

// Check tries each spelling on one place. try returns the value that the place has understood, within any text, or the
// place's error. That text must contain want.
func (k Kind) Check(t *testing.T, place, want string, try func(text string) (string, error)) {
	t.Helper()
	for _, text := range k.Same {
		got, err := try(text)
		if assert.NoError(t, err, "%s: %q", place, text) {
			assert.Contains(t, got, want, "%s: %q", place, text)
		}
	}
	for text, cause := range k.Refused {
		_, err := try(text)
		assert.ErrorContains(t, err, cause, "%s: %q", place, text)
	}
}

// OfFlag returns the kind of a flag's values, and how the flag prints the value of that kind. It fails the test for a
// type of flag that has no grammar yet.
func OfFlag(t *testing.T, f *pflag.Flag) (k Kind, want string) {
	switch f.Value.Type() {
	case "int", "int32", "int64", "uint16", "uint32", "uint64":
		return Integer, "1500"
	case "float64":
		return Kind{Same: Integer.Same}, "1500"
	case "intSlice", "int32Slice":
		return Kind{[]string{"0150", "7, 150"}, map[string]string{"0x96": "comma-separated"}}, "150]"
	case "size":
		return Size, "1536MB"
	case "duration":
		return Duration, "36m"
	case "time":
		return Time, ""
	}
	assert.Contains(t, []string{"bool", "string", "stringSlice", "stringArray"}, f.Value.Type(), f.Name)
	return Kind{}, ""
}

// CheckFlags tries the spellings on each flag of a command and of its subcommands.
func CheckFlags(t *testing.T, cmd *cobra.Command) {
	program.UseGrammar(cmd)
	cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
		kind, want := OfFlag(t, f)
		kind.Check(t, fmt.Sprint(cmd.CommandPath(), " --", f.Name), want, func(text string) (string, error) {
			err := f.Value.Set(text)
			return f.Value.String(), err
		})
	})
	for _, sub := range cmd.Commands() {
		CheckFlags(t, sub)
	}
}

// CheckSetting checks that a setting keeps its default, and has the spellings of an integer only if it is one.
func CheckSetting(t *testing.T, name, defaultValue string, isInteger bool) {
	want := map[string]string{defaultValue: defaultValue, "01500": "01500"}
	if isInteger {
		want["01500"] = "1500"
	}
	for text, value := range want {
		got, err := units.ParseSetting(name, text)
		assert.NoError(t, err, name)
		assert.Equal(t, value, got, name)
	}
}

// Saved returns the files that editors make of a text, by the names of their formats.
func Saved(text string) map[string][]byte {
	windows := strings.ReplaceAll(text, "\n", "\r\n")
	inUTF16 := func(order binary.ByteOrder) []byte {
		data, _ := binary.Append(nil, order, utf16.Encode([]rune("\ufeff"+windows))) // the type has a fixed size
		return data
	}
	return map[string][]byte{
		"clean": []byte(text), "crlf": []byte(windows), "mark": []byte("\ufeff" + text),
		"no-last-line-feed": []byte(strings.TrimSuffix(text, "\n")), "empty-lines": []byte("\ufeff" + windows + "\r\n\n"),
		"utf-16le": inUTF16(binary.LittleEndian), "utf-16be": inUTF16(binary.BigEndian),
	}
}
