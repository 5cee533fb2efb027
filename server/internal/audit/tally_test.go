package audit

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestRepetitionsAreReportedAtTheEndOfTheWindow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var tally Tally
		logIn := func(port int) {
			tally.Add(Access{Class: Authentication, User: "shop", Client: fmt.Sprint("10.0.0.9:", port), Method: "token"})
		}
		logIn(1)
		first := tally.Take(2)
		require.Len(t, first, 1)
		require.JSONEq(t, `{"time":"2000-01-01T00:00:00Z","last":"2000-01-01T00:00:00Z","count":1,"node":2,
			"event":"authentication","outcome":"succeeded","user":"shop","client":"10.0.0.9",
			"details":{"method":"token"},"id":"`+first[0].ID+`"}`, string(first[0].Encode().Value))
		for port := range 3 {
			time.Sleep(time.Minute)
			logIn(port)
			require.Empty(t, tally.Take(2))
		}
		time.Sleep(Window)
		rest := tally.Take(2)
		require.Len(t, rest, 1)
		require.EqualValues(t, 3, rest[0].Count)
		require.Equal(t, 2*time.Minute, rest[0].Last.Sub(rest[0].Time))
		logIn(1)
		require.Len(t, tally.Take(2), 1)
	})
}

func TestFloodIsBoundedAndHidesNobodyElse(t *testing.T) {
	const flood = 20_000
	var tally Tally
	var records []Record
	for i := range flood {
		tally.Add(Access{Class: Refusal, User: "mallory", Operation: "read", Resource: fmt.Sprint(i)})
		tally.Add(Access{Class: FailedAuthentication, User: fmt.Sprint("user", i), Operation: "read"})
		if i%1000 == 0 {
			records = append(records, tally.Take(1)...)
		}
	}
	tally.Add(Access{Class: Refusal, User: "eve", Resource: "salaries"})
	tally.Add(Access{Class: Authentication, User: "eve", Client: "10.0.0.7:1"})
	tally.EndWindow()
	records = append(records, tally.Take(1)...)

	require.Less(t, len(records), 1100)
	var total, ofMallory, summarized uint64
	var ofEve []string
	for _, r := range records {
		total += r.Count
		if r.Details["summary"] == true {
			summarized += r.Count
			require.Equal(t, "read", r.Details["operation"])
		}
		switch r.User {
		case "mallory":
			ofMallory += r.Count
		case "eve":
			ofEve = append(ofEve, fmt.Sprint(r.Client, r.Details))
		}
	}
	require.EqualValues(t, 2*flood+2, total)
	require.EqualValues(t, flood, ofMallory)
	require.Equal(t, summarized, tally.Summarized())
	require.ElementsMatch(t, []string{"map[resource:salaries]", "10.0.0.7map[]"}, ofEve)
}
