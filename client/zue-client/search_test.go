package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/wiretest"
)

func TestConsumeSearchFindsEscapes(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	const value = `{"name":"M\u00fcller"}`
	require.Equal(t, exitOK, at(t, s, "append", "1 "+value).code)
	require.Equal(t, ok(value+"\n"), at(t, s, "consume", "default --search Müller"))
}
