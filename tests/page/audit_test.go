//go:build console

package page

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
)

// seeOutcomes waits until the list has exactly these outcomes.
func (b *browser) seeOutcomes(outcomes ...string) {
	b.t.Helper()
	b.until(visible+`.map((e) => e.innerText).join() === %s`, cells("Outcome"), strings.Join(outcomes, ","))
}

func TestAuditOutcomes(t *testing.T) {
	c := startCluster(t)
	// One request commits all its announcements before the outcomes, so that the pairs are on different pages.
	acls := api.PrincipalACLs{Principal: "Role:many"}
	for i := range 60 {
		acls.ACLs = append(acls.ACLs, api.ACL{Permission: api.PermissionRead, Pattern: fmt.Sprint("paged-", i)})
	}
	_, err := client.Call(t.Context(), c.client, api.CreateACLs, acls)
	require.NoError(t, err)
	require.Error(t, c.client.DeleteRole(t.Context(), "missing"))

	b := c.browse("root")
	b.open("audit?search=paged-")
	b.see("#progress", "50 found")
	b.click("Older")
	b.see("#progress", "10 found")
	b.seeOutcomes(strings.Fields(strings.Repeat("succeeded ", 10))...)

	b.open("audit?filter=" + url.QueryEscape(`value.outcome != "succeeded"`))
	b.seeOutcomes("failed")
	b.click("Live")
	b.see("#stream", "Live")
	c.grant("Role:many", api.PermissionRead, "late")
	b.see("#stream", "1 new record")
	b.seeOutcomes("failed")
}

// A crash can leave a request without its outcome, and an election can repeat a record. A proxy imitates both.
func TestAuditAfterCrash(t *testing.T) {
	c := startCluster(t)
	var searchFails atomic.Bool
	searchFails.Store(true)
	b := c.browseThrough(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		isSearch := r.URL.Query().Has("filter")
		switch {
		case r.URL.Path != "/v1/topics/__zue_audit/records" || isSearch && !searchFails.Load():
			next.ServeHTTP(w, r)
		case isSearch:
			w.WriteHeader(http.StatusBadGateway)
		default:
			const record = `{"partition":0,"offset":%d,"timestamp":0,"value":"{\"id\":\"%s\",\"outcome\":\"%s\"}"}`
			fmt.Fprintf(w, `{"remaining":0,"scanned":3,"records":[`+record+","+record+","+record+"]}",
				2, "b", "succeeded", 1, "b", "succeeded", 0, "a", "requested")
		}
	})
	b.click("Audit log")
	b.seeOutcomes("succeeded", "checking …")
	searchFails.Store(false)
	b.seeOutcomes("succeeded", "requested")
	b.checkLayout("audit-after-crash")
}
