// Package units has the one grammar for each of integers, sizes, durations and times, which all of Zue's programs use
// for what people type, and which docs/reference/values.md describes. It also formats such values. Its errors are meant
// to follow the value, as in "must be a size, such as 500".
package units

import (
	"fmt"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"
)

const day = 24 * time.Hour

// Duration returns text such as "7d", "1h30m" or "250ms", which ParseDuration reads. It omits fractions of a
// millisecond.
func Duration(d time.Duration) (text string) {
	if d >= day {
		text, d = fmt.Sprint(int64(d/day), "d"), d%day
	}
	if d >= time.Hour {
		text, d = fmt.Sprint(text, int64(d/time.Hour), "h"), d%time.Hour
	}
	if d >= time.Minute {
		text, d = fmt.Sprint(text, int64(d/time.Minute), "m"), d%time.Minute
	}
	if d = d.Truncate(time.Millisecond); d > 0 || text == "" {
		text += max(d, 0).String()
	}
	return text
}

// Integer is the type of a size or a count.
type Integer interface {
	~int | ~int16 | ~int32 | ~int64 | ~uint16 | ~uint32 | ~uint64
}

// Size returns a rounded size, such as "1.5 GiB".
func Size[N Integer](bytes N) string { return humanize.IBytes(uint64(max(bytes, 0))) }

// ExactSize returns a size such as "10GiB", "5MB" or "999", which ParseSize reads.
func ExactSize[N Integer](bytes N) string {
	for _, name := range []string{"TiB", "TB", "GiB", "GB", "MiB", "MB", "KiB", "KB"} {
		if unit := uint64(sizeUnits[strings.ToLower(name)]); bytes > 0 && uint64(bytes)%unit == 0 {
			return fmt.Sprint(uint64(bytes)/unit, name)
		}
	}
	return fmt.Sprint(bytes)
}

// Count returns text such as "1 node" or "3 nodes".
func Count[N Integer](n N, thing string) string {
	return fmt.Sprint(n, " ", english.PluralWord(int(n), thing, ""))
}

// Verb returns the form of a verb whose subject is n things, as in "1 of 3 nodes is running".
func Verb(n int, singular, plural string) string { return english.PluralWord(n, singular, plural) }
