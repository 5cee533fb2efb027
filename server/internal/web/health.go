package web

import (
	"fmt"
	"net/http"

	"github.com/zue-log/zue/server/internal/admin"
)

// health returns the handler of /readyz if ready is true, and of /livez otherwise. It responds with 200, or with 503 if
// a check fails, and lists the checks after a failure or with ?verbose. A request with an unknown Host header is not
// refused, because load balancers probe with host names of their own, but it gets only the overall result.
func (s *Server) health(ready bool) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		knownHost := s.checkHost(r) == nil
		writeChecks(w, r, s.options.Monitor.Health(ready), knownHost)
	}
}

// writeChecks writes the response of a health endpoint. It includes the individual checks only if mayList is true.
func writeChecks(w http.ResponseWriter, r *http.Request, checks []admin.Check, mayList bool) {
	list, code, verdict := "", http.StatusOK, "ok\n"
	for _, c := range checks {
		if c.Err != nil {
			code, verdict = http.StatusServiceUnavailable, "failed\n"
			list += fmt.Sprintf("[-] %s: %v\n", c.Name, c.Err)
		} else {
			list += fmt.Sprintf("[+] %s: ok\n", c.Name)
		}
	}
	wantsList := code != http.StatusOK || r.URL.Query().Has("verbose")
	if !wantsList || !mayList {
		list = ""
	}
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.WriteHeader(code)
	_, _ = w.Write([]byte(list + verdict)) // fails only if the client has gone
}
