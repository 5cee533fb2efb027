package users

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/net/api"
)

func TestTokenListMarksExpiredTokens(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	a := &app{&cli.App{Stdout: &out}}
	require.NoError(t, a.printTokens([]api.User{{
		Name: "al", Tokens: []api.Token{{ID: "1", Created: time.Unix(1, 0), Expires: new(time.Unix(2, 0))}},
	}}))
	require.Contains(t, out.String(), "1970-01-01T00:00:02Z (expired)")
}
