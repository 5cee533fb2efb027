package units

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	// A number is a time only if it has 13 digits, as milliseconds have from 2001 to 2286. Seconds have 10, and a date
	// such as 202603021000 has 8, 12 or 14.
	minMillis, maxMillis = 1_000_000_000_000, 9_999_999_999_999
)

var (
	errInstant = errors.New("must be a time, such as 2026-01-05T10:00:00Z")
	errTime    = errors.New("must be a time, such as 2026-01-05T10:00:00Z, or a duration before now, such as 2h or 7d")

	// layouts describe a time without its zone. Go also accepts a fraction after the seconds.
	layouts = []string{
		"2006-01-02T15:04:05", "2006-01-02T15:04", time.DateTime, "2006-01-02 15:04", time.DateOnly,
		"20060102T150405",                                      // the names of backups
		"Mon Jan 2 15:04:05 2006", "Mon Jan 2 3:04:05 PM 2006", // date
		"Mon 2 Jan 15:04:05 2006", "Mon 2 Jan 2006 15:04:05", "Mon 2 Jan 2006 3:04:05 PM", // date, in other locales
		"Mon, 2 Jan 2006 15:04:05", // date -R
	}
	// zoned splits a time into the text up to the clock time, the zone's name, the sign, hours and minutes of its
	// offset, and the year that "date" prints last. Go prints a name after the offset, which adds nothing.
	zoned = regexp.MustCompile(`^(.*?(?:\d:\d\d(?::\d\d)?|T\d{6})(?:[.,]\d+)?(?: [AP]M)?)` +
		` ?([A-Z]*)(?:([+-])(\d\d?):?([0-5]\d)?(?: [A-Z]+)?)?( \d{4})?$`)
	// dayOrMonthFirst matches dates such as 01/02/2026.
	dayOrMonthFirst = regexp.MustCompile(`^\d\d?[./-]\d\d?[./-]\d\d`)
)

// LocalZone returns the user's time zone. It returns nil if Go does not understand the variable TZ, as in
// TZ=Europe/Berln or TZ=JST-9, because Go then uses UTC in silence.
func LocalZone() *time.Location {
	meansUTC := slices.Contains([]string{"", "UTC", "UTC0", "GMT0", "Etc/UTC"}, strings.TrimPrefix(os.Getenv("TZ"), ":"))
	if time.Local.String() == "UTC" && !meansUTC {
		return nil
	}
	return time.Local
}

// ParseTime is like [ParseInstant], and also accepts a duration before now, such as 2h, -2h or "2 hours ago".
func ParseTime(text string, zone *time.Location) (time.Time, error) {
	at, err := ParseInstant(text, zone)
	if !errors.Is(err, errInstant) {
		return at, err
	}
	switch text = strings.TrimSpace(text); {
	case text == "now":
		return time.Now(), nil
	case strings.Contains(text, "+"): // it would mean the future
		return time.Time{}, errTime
	}
	ago, err := ParseDuration(strings.TrimPrefix(strings.TrimSuffix(text, " ago"), "-"))
	if errors.Is(err, errDuration) {
		err = errTime
	}
	return time.Now().Add(-ago), err
}

// ParseInstant parses a time as RFC 3339, "date" or one of Zue's programs writes it, which includes milliseconds since
// 1970. zone is the user's, for a time that names none. If zone is nil, such a time is refused.
func ParseInstant(text string, zone *time.Location) (time.Time, error) {
	if at, err := time.Parse(time.RFC3339, text); err == nil {
		return at, nil
	}
	if n, err := ParseInteger[int64](text); err == nil {
		return fromMillis(n)
	}
	if len(text) > maxText {
		return time.Time{}, errInstant
	}
	text = strings.ToUpper(strings.Join(strings.Fields(text), " "))
	if dayOrMonthFirst.MatchString(text) {
		return time.Time{}, errors.New("the order of day and month is ambiguous: write the year first, as in 2026-01-05")
	}
	parts := zoned.FindStringSubmatch(text)
	if parts == nil {
		parts = []string{1: text, 6: ""}
	}
	clock, name, sign := parts[1]+parts[6], parts[2], parts[3]
	for _, layout := range layouts {
		wall, err := time.Parse(layout, clock)
		if invalid, ok := errors.AsType[*time.ParseError](err); ok && strings.HasSuffix(invalid.Message, "out of range") {
			return time.Time{}, errors.New("there is no such time" + invalid.Message)
		}
		if err != nil {
			continue
		}
		hours, _ := strconv.Atoi(sign + parts[4]) // both are 0 if they are missing
		minutes, _ := strconv.Atoi(sign + parts[5])
		isUTC := name == "Z" || name == "UTC" || name == "GMT"
		switch {
		case hours < -23 || hours > 23 || sign != "" && name != "" && !isUTC:
			return time.Time{}, errInstant
		case sign != "" || isUTC:
			return withOffset(wall, hours*3600+minutes*60), nil
		}
		return inZone(wall, zone, name)
	}
	return time.Time{}, errInstant
}

func fromMillis(n int64) (time.Time, error) {
	if n >= minMillis && n <= maxMillis {
		return time.UnixMilli(n).UTC(), nil
	}
	example := "2026-01-05T10:00:00Z"
	if n >= minMillis/1000 && n <= maxMillis/1000 {
		example = time.Unix(n, 0).UTC().Format(time.RFC3339) + " for these seconds since 1970"
	}
	return time.Time{}, fmt.Errorf("a number is a time only as 13 digits of milliseconds: add a unit, or write %s",
		example)
}

// withOffset returns the time at which a clock that is some seconds ahead of UTC shows wall.
func withOffset(wall time.Time, seconds int) time.Time {
	return wall.Add(-time.Duration(seconds) * time.Second).In(time.FixedZone("", seconds))
}

// inZone returns the only time at which the clocks of a zone show wall. name is an abbreviation such as CEST, or "".
// Several zones share an abbreviation, so it must be that of this zone.
func inZone(wall time.Time, zone *time.Location, name string) (time.Time, error) {
	const advice = "add Z or an offset, as in 2026-01-05T10:00:00+01:00"
	if zone == nil {
		return time.Time{}, errors.New("the time zone is unknown: " + advice)
	}
	var found time.Time
	for _, nearby := range []time.Time{wall.Add(-day), wall.Add(day)} { // before and after a change of the clocks
		_, offset := nearby.In(zone).Zone()
		at := withOffset(wall, offset).In(zone)
		actualName, actualOffset := at.Zone()
		switch {
		case actualOffset != offset || actualName != cmp.Or(name, actualName):
		case !found.IsZero() && !found.Equal(at):
			return time.Time{}, errors.New("this local time occurs twice, because the clocks go back: " + advice)
		default:
			found = at
		}
	}
	switch {
	case !found.IsZero():
		return found, nil
	case name != "":
		return found, fmt.Errorf("%s is not this machine's time zone at that time: write an offset, such as +01:00", name)
	}
	return found, errors.New("this local time does not exist, because the clocks go forward: " + advice)
}
