-- Generates varied requests for wrk: each has a different path, query and cookie.
-- The parts are built once and only concatenated per request, so that wrk is not the bottleneck.
-- Arguments: the first request number, the first path segment, and optionally one variant:
--   close     each request asks to close its connection
--   sparse    each request waits 1 ms
--   proxied   each request comes through a proxy, from one of 10,000 IPv6 networks
-- A first segment that starts with `static/` limits the paths to 1,000 files.

local digits, number, start, head, tails = {}, 0, "", "", {"\r\n\r\n"}

local is_static = false

function init(args)
   is_static = args[2]:find("static/", 1, true) == 1
   for n = 0, 999 do
      digits[n] = string.format("%03d", n)
   end
   number = tonumber(args[1])
   start = "GET /" .. args[2] .. "/"
   head = " HTTP/1.1\r\nHost: " .. wrk.host .. ":" .. wrk.port .. "\r\n"
      .. "User-Agent: Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0\r\n"
      .. "Accept: text/html,*/*;q=0.8\r\nAccept-Language: en\r\nAccept-Encoding: gzip, deflate\r\n"
      .. "Cookie: theme=dark; sid="
   if args[3] == "close" then
      tails = {"\r\nConnection: close\r\n\r\n"}
   elseif args[3] == "sparse" then
      delay = function() return 1 end
   elseif args[3] == "proxied" then
      for n = 1, 10000 do
         tails[n] = string.format("\r\nX-Forwarded-For: 2001:db8:%x::17\r\nX-Forwarded-Proto: https\r\n\r\n", n)
      end
   end
end

function request()
   number = number + 1
   local low = digits[number % 1000]
   local middle = digits[math.floor(number / 1000) % 1000]
   local high = digits[math.floor(number / 1000000) % 1000]
   return start .. (is_static and low or high .. middle .. low) .. "?page=" .. low .. "&from=" .. middle .. high
      .. head .. high .. low .. middle .. tails[number % #tails + 1]
end
