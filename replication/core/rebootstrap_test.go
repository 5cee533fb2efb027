package core

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestFirstTerm(t *testing.T) {
	year := func(y int) time.Time { return time.Date(y, 1, 1, 0, 0, 0, 0, time.UTC) }
	require.EqualValues(t, 365*86400, firstTerm(7, year(2026)))
	require.EqualValues(t, 2*365*86400, firstTerm(365*86400+7, year(2027)))
	require.EqualValues(t, 2*365*86400+termGap, firstTerm(2*365*86400, year(2026)), "the clock is behind")
	require.EqualValues(t, 7+termGap, firstTerm(7, year(1970)))
	require.EqualValues(t, 7+termGap, firstTerm(7, year(2100)))
}
