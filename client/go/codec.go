package raftlock

// This file encodes and decodes the common operations of a Batch without reflection, which would be
// a sixth of a busy client's CPU time. Anything unusual is left to encoding/json, and a fuzz test
// compares the two.

import (
	"bytes"
	"encoding/json"
	"strconv"
)

// marshal returns the JSON of a request. It is fast for plain Lock, Unlock and Renew requests.
func (r *request) marshal() []byte {
	needsEscaping := !isPlain(r.Name) || !isPlain(r.Owner) || !isPlain(r.ID)
	if needsEscaping || r.hasUnusualField() {
		content, _ := json.Marshal(r) // strings and numbers always marshal
		return content
	}
	const usualRest = 104 // the typical size of the keys and numbers, in bytes
	b := make([]byte, 0, len(r.Name)+len(r.Owner)+len(r.ID)+usualRest)
	b = append(append(b, `{"resourceId":"`...), r.Name...)
	b = append(append(b, `","clientId":"`...), r.Owner...)
	if r.ID != "" {
		b = append(append(b, `","requestId":"`...), r.ID...)
	}
	b = append(b, '"')
	if r.Token != 0 {
		b = append(strconv.AppendUint(append(b, `,"fencingToken":"`...), r.Token, 10), '"')
	}
	b = appendNumber(b, `,"ttlMs":`, r.TTLMs)
	b = appendNumber(b, `,"waitMs":`, r.WaitMs)
	b = appendNumber(b, `,"answerMs":`, r.AnswerMs)
	b = appendNumber(b, `,"keepMs":`, r.KeepMs)
	return append(b, '}')
}

// hasUnusualField reports whether r has a field that marshal leaves to encoding/json.
func (r *request) hasUnusualField() bool {
	isShared := r.Mode != "" || r.Permits != 0 || r.Capacity != 0
	isJob := r.Schedule != nil || r.MarksDone
	changesLease := r.AtLeastMs != 0 || r.Version != 0
	annotates := r.Metadata != nil || r.Sequence != 0
	revokes := r.Reason != ""
	lists := r.Prefix != nil || r.PageSize != 0 || r.PageToken != ""
	return isShared || isJob || changesLease || annotates || revokes || lists
}

func appendNumber(b []byte, key string, value int64) []byte {
	if value == 0 {
		return b
	}
	return strconv.AppendInt(append(b, key...), value, 10)
}

// isPlain reports whether text is printable ASCII that needs no escaping in a JSON string.
func isPlain[T string | []byte](text T) bool {
	for i := range len(text) {
		c := text[i]
		isPrintable := c >= ' ' && c <= '~'
		if !isPrintable || c == '"' || c == '\\' {
			return false
		}
	}
	return true
}

// unmarshal reads a line of a Batch response.
func (line *batchLine) unmarshal(content []byte) error {
	if results, isUsual := scanResults(content); isUsual {
		*line = batchLine{Results: results}
		return nil
	}
	return json.Unmarshal(content, line)
}

// scanResults reads a line that has only results without errors, spaces, escapes or unknown fields.
func scanResults(content []byte) (_ []batchResult, isUsual bool) {
	s := scanner{rest: content}
	s.expect(`{"results":[`)
	results := make([]batchResult, 0, min(bytes.Count(content, []byte("}}")), batchOperationsMax))
	for more := true; more && !s.failed; more = s.skip(",") {
		var result batchResult
		if s.expect("{"); s.skip(`"index":`) {
			result.Index = uint32(s.number(32))
			s.expect(",")
		}
		switch a := new(answer); {
		case s.skip(`"lock":`):
			result.Lock = s.answer(a)
		case s.skip(`"unlock":`):
			result.Unlock = s.answer(a)
		case s.skip(`"renew":`):
			result.Renew = s.answer(a)
		default:
			s.failed = true
		}
		s.expect("}")
		results = append(results, result)
	}
	s.expect("]}")
	return results, !s.failed && len(s.rest) == 0
}

// scanner consumes tokens from the front of rest. Once failed is set, its results are invalid.
type scanner struct {
	rest    []byte
	failed  bool
	message string // the previous message, reused to save an allocation if the next is the same
}

func (s *scanner) answer(a *answer) *answer {
	s.expect("{")
	for more := true; more && !s.failed; more = s.skip(",") {
		switch {
		case s.skip(`"success":true`):
			a.Success = true
		case s.skip(`"message":`):
			if text := s.text(); string(text) != s.message {
				s.message = string(text)
			}
			a.Message = s.message
		case s.skip(`"fencingToken":`):
			a.Token = s.quotedNumber(64)
		case s.skip(`"remainingMs":`):
			a.RemainingMs = int64(s.quotedNumber(63))
		case s.skip(`"leaseVersion":`):
			a.LeaseVersion = s.quotedNumber(64)
		default:
			s.failed = true
		}
	}
	s.expect("}")
	return a
}

func (s *scanner) skip(word string) (found bool) {
	if found = len(s.rest) >= len(word) && string(s.rest[:len(word)]) == word; found {
		s.rest = s.rest[len(word):]
	}
	return found
}

func (s *scanner) expect(word string) { s.failed = s.failed || !s.skip(word) }

func (s *scanner) text() (text []byte) {
	s.expect(`"`)
	// Without a closing quote, the next expect fails.
	text, s.rest, _ = bytes.Cut(s.rest, []byte(`"`))
	s.failed = s.failed || !isPlain(text)
	return text
}

func (s *scanner) quotedNumber(bits int) uint64 {
	s.expect(`"`)
	value := s.number(bits)
	s.expect(`"`)
	return value
}

func (s *scanner) number(bits int) uint64 {
	length := 0
	for length < len(s.rest) && s.rest[length] >= '0' && s.rest[length] <= '9' {
		length++
	}
	value, err := strconv.ParseUint(string(s.rest[:length]), 10, bits)
	hasLeadingZero := length > 1 && s.rest[0] == '0'
	s.failed = s.failed || err != nil || hasLeadingZero
	s.rest = s.rest[length:]
	return value
}
