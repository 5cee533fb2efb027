package offline

import (
	"fmt"
	"testing"

	"github.com/zue-log/zue/tests/harness/spelling"
)

func TestSpellingsInUntil(t *testing.T) {
	spelling.Integer.Check(t, "restore --until", "1500", func(text string) (string, error) {
		point, err := parsePoint(text, "")
		return fmt.Sprint(point.BeforeGlobalOffset), err
	})
	spelling.Time.Check(t, "restore --until", spelling.Instant.String(), func(text string) (string, error) {
		point, err := parsePoint(text, "")
		return point.Time.UTC().String(), err
	})
}
