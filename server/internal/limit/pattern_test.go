package limit

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/errcode"
)

func TestPatternsAreBounded(t *testing.T) {
	for _, expression := range []string{
		strings.Repeat("a", maxPattern+1), "(abc){1000}", "a)(b", "(?i)[B-\U0001E942]", `(?si:[B-\x{1E942}])`, strings.Repeat(`\pL`, maxUnicodeClasses+1),
	} {
		_, err := NewPattern(expression, 0)
		require.ErrorIs(t, err, errcode.InvalidPattern, expression)
	}
	p, err := NewPattern("(?i)ab|c", 30)
	require.NoError(t, err)
	require.Equal(t, []bool{true, false}, []bool{p.Matches("AB"), p.Matches("abc")})
	require.NoError(t, p.Err())
	require.False(t, p.Matches(strings.Repeat("c", 30)) || p.Matches("c"))
	require.ErrorIs(t, p.Err(), errcode.InvalidPattern)
}
