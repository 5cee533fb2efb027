package web

import (
	"fmt"
	"net/http"

	"github.com/zue-log/zue/server/internal/broker"
)

// health answers 200, or 503 if a check has failed: see [broker.Broker.Health]. With ?verbose, and after a failure, it lists
// the checks. A request for an unknown host gets only the result, because load balancers probe with host names of their own.
func (s *Server) health(ready bool) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		knownHost := s.checkHost(r) == nil
		answerChecks(w, r, s.o.Monitor.Health(ready), knownHost)
	}
}

func answerChecks(w http.ResponseWriter, r *http.Request, checks []broker.Check, mayList bool) {
	text, code, last := "", http.StatusOK, "ok\n"
	for _, c := range checks {
		if c.Err != nil {
			code, last = http.StatusServiceUnavailable, "failed\n"
			text += fmt.Sprintf("[-] %s: %v\n", c.Name, c.Err)
		} else {
			text += fmt.Sprintf("[+] %s: ok\n", c.Name)
		}
	}
	wantsList := code != http.StatusOK || r.URL.Query().Has("verbose")
	if !wantsList || !mayList {
		text = ""
	}
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.WriteHeader(code)
	_, _ = w.Write([]byte(text + last)) // fails only if the client has gone
}
