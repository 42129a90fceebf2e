# The application for Puma.

def receive_upload(input, entry)
  File.write(entry, "")
  size = input.read.bytesize.to_s
  File.write(entry, size)
  size
end

def generate_events(signal)
  Enumerator.new do |events|
    events << "data: 1\n\n"
    sleep 0.05 until File.exist?(signal)
    events << "data: 2\n\n"
  end
end

application = lambda do |env|
  file = File.join(ENV["JOURNAL"], env["QUERY_STRING"])

  case env["PATH_INFO"]
  when "/upload" then [200, {}, [receive_upload(env["rack.input"], file)]]
  when "/early" then [403, {}, ["ok"]]
  when "/download" then [200, {}, ["\0" * 16_000_000]]
  when "/stream"
    [200, { "content-type" => "text/event-stream", "x-accel-buffering" => "no" }, generate_events(file)]
  else [200, {}, ["ok"]]
  end
end

run application
