package units

import (
	"errors"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"
)

var (
	// countSetting matches the names of the settings and quotas that are integers without a unit.
	countSetting = regexp.MustCompile(
		`^(partitions|min\.insync\.replicas|flush\.messages|compression\..*\.level|share\..*\.(limit|locks))$`)
	// retentionSetting matches the names of the settings for which -1 means no limit.
	retentionSetting = regexp.MustCompile(`^(local\.)?retention\.`)
)

// ParseSetting converts the value of a topic's setting, a group's setting or a quota from a user's spelling to that of
// Kafka: a retention.ms of "7d" becomes "604800000". The server checks names, ranges and all other kinds of values.
// Two values that Kafka accepts are refused, because they are typing errors that would turn retention off.
func ParseSetting(name, text string) (string, error) {
	text = strings.TrimSpace(text)
	n, err := ParseInteger[int64](text)
	age, byDuration := strings.CutPrefix(text, "by_duration:")
	switch {
	case name == "cleanup.policy" && text == "":
		return "", errors.New("must be delete, compact or compact,delete")
	case name == "retention.bytes" && n < -1:
		return "", errors.New("must be a size, or -1 for no limit")
	case retentionSetting.MatchString(name) && (strings.EqualFold(text, "forever") || text == "no limit"):
		return "-1", nil
	case name == "share.auto.offset.reset" && byDuration && !strings.HasPrefix(strings.ToUpper(age), "P"):
		d, err := ParseDuration(age)
		return "by_duration:PT" + strconv.FormatFloat(d.Seconds(), 'f', -1, 64) + "S", err
	case strings.HasSuffix(name, ".ms"):
		n, err = ParseMillis(text)
	case strings.HasSuffix(name, "bytes"):
		if err != nil { // a plain number may be negative
			n, err = ParseSize(text)
		}
	case strings.HasSuffix(name, "_rate"):
		n, err = ParseRate(text)
	case !countSetting.MatchString(name):
		return text, nil
	}
	return strconv.FormatInt(n, 10), err
}

// Setting is the reverse of [ParseSetting], and does not round: a retention.ms of "604800000" becomes "7d".
func Setting(name, value string) string {
	n, err := strconv.ParseInt(value, 10, 64)
	switch {
	case err != nil || n <= 0:
	case strings.HasSuffix(name, ".ms") && n <= math.MaxInt64/int64(time.Millisecond):
		return Duration(time.Duration(n) * time.Millisecond)
	case strings.HasSuffix(name, "bytes"):
		return ExactSize(n)
	case strings.HasSuffix(name, "_rate"):
		return ExactSize(n) + "/s"
	}
	return value
}
